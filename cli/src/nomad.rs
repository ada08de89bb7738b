//! Sends requests to the operator API, with the options of Nomad's command line.

use std::error::Error;
use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::sync::Arc;

use clap::Args;
use http::header::HOST;
use http::{Method, Request, Response, StatusCode, Uri};
use kontiki::Chain;
use kontiki::http::{Body, Client};
use kontiki::runtime::{Net, Smol};
use kontiki::tls::{https_client, https_client_trusting};
use serde::de::DeserializeOwned;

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
    /// http and 443 for https.
    #[arg(long, env = "NOMAD_ADDR")]
    address: Option<String>,
    /// The region of the cluster.
    #[arg(long, env = "NOMAD_REGION")]
    region: Option<String>,
    /// The token that authorizes the requests.
    #[arg(long, env = "NOMAD_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// A file with the certificate authority of the server, for HTTPS. By default, the authorities
    /// that the system trusts.
    #[arg(long, env = "NOMAD_CACERT")]
    ca_cert: Option<OsString>,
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
        let Server { is_https, host, address } =
            Server::parse(self.address().unwrap_or(DEFAULT_ADDRESS))?;
        if is_https {
            let ca_file = self.endpoint.ca_cert.as_ref().filter(|file| !file.is_empty());
            net = https_sockets(net, ca_file.map(Path::new), "-ca-cert")?;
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

        let response = Client::new(runtime, net).open(&address, request.body(body)?).await;
        response.map_err(|error| self.explain(&address, &error).into())
    }

    /// Returns the message for a failed connection.
    fn explain(&self, address: &str, error: &io::Error) -> String {
        let hint = match self.address() {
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

/// The server in a URL.
struct Server {
    is_https: bool,
    /// The host, and the port if the URL contains it.
    host: String,
    /// The host and the port.
    address: String,
}

impl Server {
    /// Splits a URL into its scheme, the value of the `Host` header, and the address to connect to.
    fn parse(url: &str) -> Result<Self, String> {
        let invalid = || format!("{url} is not an http:// or https:// address");
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let (is_https, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err(invalid()),
        };
        if uri.path() != "/" || uri.query().is_some() {
            return Err(format!("{url} may only contain a host and a port"));
        }

        let host = uri.host().filter(|host| !host.is_empty()).ok_or_else(invalid)?;
        // `Uri` treats an invalid port like a missing one. The request, with its secret token,
        // would then go to the default port. So reject any text after the host that is not a port.
        let authority = uri.authority().ok_or_else(invalid)?.as_str();
        let host_and_port = authority.rsplit('@').next().unwrap_or(authority);
        if uri.port().is_none() && host_and_port.trim_end_matches(':') != host {
            return Err(format!("{url} has an invalid port"));
        }

        let address = format!("{host}:{}", uri.port_u16().unwrap_or(default_port));
        let host = match uri.port() {
            Some(port) => format!("{host}:{port}"),
            None => host.to_owned(),
        };
        Ok(Self { is_https, host, address })
    }
}

/// Returns sockets for HTTPS that trust the authorities in `ca_file`, or else those of the system.
/// `SSL_CERT_FILE` selects other ones, as for Go programs. `flag` is the flag that sets `ca_file`.
pub(crate) fn https_sockets(
    net: Arc<dyn Net>,
    ca_file: Option<&Path>,
    flag: &str,
) -> Result<Arc<dyn Net>, Box<dyn Error>> {
    if let Some(file) = ca_file {
        return Ok(https_client(net, file)?);
    }

    let found = rustls_native_certs::load_native_certs();
    if found.certs.is_empty() {
        let cause = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
        return Err(format!("no trusted authorities were found{cause}: set {flag}").into());
    }
    Ok(https_client_trusting(net, found.certs.iter().map(|der| der.to_vec()).collect()))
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
    // Servers choose their own names. With a line break, a name could forge a row.
    let rows: Vec<[String; N]> =
        rows.iter().map(|row| row.each_ref().map(|cell| escape(cell, &[]))).collect();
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
            let endpoint = Endpoint { address, region: None, token: None, ca_cert: None };
            let text =
                endpoint.connection().explain("a:80", &io::ErrorKind::ConnectionRefused.into());
            assert_eq!(text.contains("--address or NOMAD_ADDR"), has_hint, "{text}");
        }
    }

    #[test]
    fn invalid_port_is_not_replaced_by_the_default() {
        for url in ["http://flags:99999", "https://[::1]:46x6"] {
            assert!(Server::parse(url).is_err(), "{url}");
        }
    }

    #[test]
    fn cell_cannot_forge_a_row() {
        let rows = [["Node", "State"], ["a\nb", "leader"]].map(|row| row.map(str::to_owned));
        assert_eq!(table_lines(&rows), ["Node  State", "a\\nb  leader"]);
    }

    #[test]
    fn ports_of_addresses_are_optional() {
        let server = |url| Server::parse(url).map(|server| (server.is_https, server.address));
        for (url, is_https, address) in [
            ("http://flags.example.com", false, "flags.example.com:80"),
            ("https://flags.example.com/", true, "flags.example.com:443"),
            ("http://[::1]:4646", false, "[::1]:4646"),
            ("https://[::1]", true, "[::1]:443"),
        ] {
            assert_eq!(server(url), Ok((is_https, address.to_owned())), "{url}");
        }
        for url in ["127.0.0.1:4646", "flags", "ftp://flags", "http://flags/api", "http://"] {
            assert!(server(url).is_err(), "{url}");
        }
    }
}
