//! Sends requests to the operator API, with the options of Nomad's command line.

mod tls;
mod url;

use std::error::Error;
use std::sync::Arc;
use std::{env, io};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use futures::io::Cursor;
use http::header::{AUTHORIZATION, HOST};
use http::{Method, Request, Response, StatusCode};
use kontiki::Chain;
use kontiki::http::{Body, Client};
use kontiki::runtime::{ByteReader, Net, Smol};
use serde::de::DeserializeOwned;

use self::tls::TlsOptions;
pub(crate) use self::tls::trusting_file_or_system;
use self::url::Server;
pub(crate) use self::url::split_login;
use crate::go_flags::parse_bool;
use crate::output::escape;

/// The server that receives the requests, and the group that they concern.
#[derive(Args)]
pub(crate) struct Connection {
    #[command(flatten)]
    endpoint: Endpoint,
    /// The number of a group, if the servers have many. By default, the command concerns the
    /// servers themselves.
    #[arg(long, value_name = "NUMBER")]
    pub(crate) group: Option<u64>,
}

/// The server that receives the requests. Empty values count as missing, as in Nomad.
#[derive(Args, Clone)]
pub(crate) struct Endpoint {
    /// The address of a server, by default `http://127.0.0.1:4646`. Without a port, it is 80 for
    /// http and 443 for https. A login for a proxy comes before the host (`USER:PASSWORD@`), or
    /// from NOMAD_HTTP_AUTH.
    #[arg(long, env = "NOMAD_ADDR", hide_env_values = true)]
    address: Option<String>,
    /// The region of the cluster.
    #[arg(long, env = "NOMAD_REGION")]
    region: Option<String>,
    /// The token that authorizes the requests.
    #[arg(long, env = "NOMAD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    #[command(flatten)]
    tls: TlsOptions,
}

impl Endpoint {
    /// Returns a connection that selects no group.
    pub(crate) fn connection(&self) -> Connection {
        Connection { endpoint: self.clone(), group: None }
    }
}

impl Connection {
    /// Sends a request. Returns an error unless the response has the status 200.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Body,
    ) -> Result<Response<Body>, Box<dyn Error>> {
        let response = self.open(method, path, body).await?;
        let status = response.status();
        if status == 200 {
            return Ok(response);
        }

        // The status is known even if the connection fails now.
        let text = response.into_body().collect(MAX_BYTES).await.unwrap_or_default();
        Err(self.unexpected(status, &text))
    }

    /// Returns the error for a response that the command cannot use.
    pub(crate) fn unexpected(&self, status: StatusCode, body: &[u8]) -> Box<dyn Error> {
        let text = String::from_utf8_lossy(body);
        let text = if text.is_empty() { String::new() } else { format!(" ({})", text.trim()) };
        let hint = match status {
            StatusCode::UNAUTHORIZED => ": check the login in NOMAD_HTTP_AUTH or in the address",
            StatusCode::FORBIDDEN if self.token().is_none() => ": set NOMAD_TOKEN or -token",
            StatusCode::FORBIDDEN => ": the token in NOMAD_TOKEN or -token does not permit this",
            _ => "",
        };
        format!("Unexpected response code: {}{text}{hint}", status.as_u16()).into()
    }

    /// Sends a request, and returns the response, whatever its status.
    pub(crate) async fn open(
        &self,
        method: Method,
        path: &str,
        body: Body,
    ) -> Result<Response<Body>, Box<dyn Error>> {
        // The runtime also provides the plain network, which HTTPS wraps in TLS.
        let runtime = Arc::new(Smol::new());
        let mut net: Arc<dyn Net> = runtime.clone();
        let Server { is_https, host, address, login } =
            Server::parse(self.address().unwrap_or(DEFAULT_ADDRESS))?;
        if is_https {
            net = self.endpoint.tls.wrap(net)?;
        }

        let mut uri = path.to_owned();
        if let Some(group) = self.group {
            uri = with_parameter(&uri, "group", &group.to_string());
        }
        if let Some(region) = self.endpoint.region.as_deref().filter(|region| !region.is_empty()) {
            uri = with_parameter(&uri, "region", region);
        }

        let mut request = Request::builder().method(method).uri(uri).header(HOST, host);
        if let Some(token) = self.token() {
            request = request.header("x-nomad-token", token);
        }
        if let Some(authorization) = basic_authorization(login) {
            request = request.header(AUTHORIZATION, authorization);
        }

        let response = Client::new(runtime, net).open(&address, request.body(body)?).await;
        response.map_err(|error| self.explain(&address, &error).into())
    }

    /// Returns the message for a failed connection.
    fn explain(&self, address: &str, error: &io::Error) -> String {
        let skips_verification =
            env::var("NOMAD_SKIP_VERIFY").is_ok_and(|value| parse_bool(&value) == Ok(true));
        let hint = match self.address() {
            Some(url) if skips_verification && url.starts_with("https:") => {
                "; NOMAD_SKIP_VERIFY has no effect, so set NOMAD_CACERT and NOMAD_TLS_SERVER_NAME"
            }
            Some(_) => "",
            None => "; select a server with --address or NOMAD_ADDR",
        };
        match Chain(error).to_string() {
            text if text.contains(address) => format!("{text}{hint}"),
            text => format!("{address}: {text}{hint}"),
        }
    }

    fn address(&self) -> Option<&str> {
        self.endpoint.address.as_deref().filter(|address| !address.is_empty())
    }

    fn token(&self) -> Option<&str> {
        // A variable from a Kubernetes secret keeps the line break of its file.
        self.endpoint.token.as_deref().map(str::trim).filter(|token| !token.is_empty())
    }

    /// Requests an object.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Box<dyn Error>> {
        let response = self.send(Method::GET, path, Body::empty()).await?;
        let body = response.into_body().collect(MAX_BYTES).await?;
        Ok(serde_json::from_slice(&body)?)
    }
}

/// Returns a function that adds `what` to an error and its causes.
pub(crate) fn failed(what: &str) -> impl FnOnce(Box<dyn Error>) -> String {
    move |error| format!("{what}: {}", Chain(&*error))
}

/// Returns the bytes of a body as a stream.
pub(crate) fn body_reader(body: Body) -> Result<ByteReader, &'static str> {
    match body {
        Body::Full(bytes) => Ok(Box::pin(Cursor::new(bytes))),
        Body::Stream(reader) => Ok(reader),
        _ => Err("unexpected response"),
    }
}

/// Returns the `Authorization` header for a proxy. As in Nomad, the login in the address comes
/// before that in `NOMAD_HTTP_AUTH`, and the password is optional.
fn basic_authorization(login_in_address: Option<Vec<u8>>) -> Option<String> {
    let variable = env::var("NOMAD_HTTP_AUTH").unwrap_or_default();
    // A variable from a Kubernetes secret keeps the line break of its file.
    let variable = variable.trim_end_matches(['\r', '\n']);
    let mut login = login_in_address.unwrap_or_else(|| variable.into());
    if login.is_empty() {
        return None;
    }

    if !login.contains(&b':') {
        login.push(b':');
    }
    Some(format!("Basic {}", STANDARD.encode(login)))
}

/// The format of the output.
#[derive(Args)]
pub(crate) struct Format {
    /// Print the result as JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Prints a table with columns of equal width.
pub(crate) fn print_table<const N: usize>(rows: &[[String; N]]) {
    for line in table_lines(rows) {
        println!("{line}");
    }
}

fn table_lines<const N: usize>(rows: &[[String; N]]) -> Vec<String> {
    // Escapes change the width of a cell.
    let rows: Vec<[String; N]> =
        rows.iter().map(|row| row.each_ref().map(|cell| escape(cell))).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..N).map(|column| width(column).unwrap_or_default()).collect();

    let mut lines = Vec::new();
    for row in &rows {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        lines.push(cells.collect::<Vec<_>>().join("  ").trim_end().to_owned());
    }
    lines
}

fn with_parameter(path: &str, name: &str, value: &str) -> String {
    let separator = if path.contains('?') { '&' } else { '?' };
    format!("{path}{separator}{name}={}", escaped(value))
}

/// Escapes a value for a query.
pub(crate) fn escaped(value: &str) -> String {
    form_urlencoded::byte_serialize(value.as_bytes()).collect()
}

const DEFAULT_ADDRESS: &str = "http://127.0.0.1:4646";
const MAX_BYTES: usize = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_of_the_default_address_names_the_settings() {
        for (address, has_hint) in [(None, true), (Some(""), true), (Some("http://a"), false)] {
            let address = address.map(str::to_owned);
            let endpoint =
                Endpoint { address, region: None, token: None, tls: TlsOptions::default() };
            let text =
                endpoint.connection().explain("a:80", &io::ErrorKind::ConnectionRefused.into());
            assert_eq!(text.contains("--address or NOMAD_ADDR"), has_hint, "{text}");
        }
    }

    #[test]
    fn cell_cannot_forge_a_row() {
        let rows = [["Node", "State"], ["a\nb", "leader"]].map(|row| row.map(str::to_owned));
        assert_eq!(table_lines(&rows), ["Node  State", "a\\nb  leader"]);
    }
}
