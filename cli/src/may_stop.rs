//! `kontiki may-stop`

use std::error::Error;
use std::time::Duration;

use clap::Args;
use http::{Method, StatusCode};
use kontiki::http::Body;
use kontiki::runtime::{Runtime as _, Smol};
use serde::Deserialize;
use serde_json::Value;

use crate::nomad::{Connection, Endpoint, Format};
use crate::output;
use crate::status::find_id;

/// Check whether a server may be stopped now without quorum loss.
///
/// Exits with 0 if it may, and otherwise with 1 and the reason. The check reserves nothing, so
/// check and stop one server at a time. Without --server, the check concerns the server at the
/// address, which must then not be that of a load balancer.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    endpoint: Endpoint,
    #[command(flatten)]
    format: Format,
    /// Check the server with this name, peer address or id, for example because it is broken.
    #[arg(long)]
    server: Option<String>,
    /// Repeat the check for this time, for example 90s or 5m. If the cluster can never tolerate the
    /// stop, the command still ends at once.
    #[arg(long, value_name = "DURATION", default_value = "0s")]
    #[arg(value_parser = humantime::parse_duration)]
    wait: Duration,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Verdict {
    may_stop: bool,
    text: String,
}

/// Checks whether a server may be stopped. If not, returns the reason as an error.
pub(crate) async fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    let connection = options.endpoint.connection();
    let clock = Smol::new();
    let started_at = clock.now();
    let remaining = || options.wait.saturating_sub(clock.now() - started_at);

    // Without an ID, the check applies to the server that receives the request.
    let server_id = match &options.server {
        Some(server) => Some(find_id(&connection, server).await?),
        None => None,
    };

    // Status 503 means that the verdict may still change, so retry until the time is up.
    let response = loop {
        // The server may delay its response for this long.
        let long_poll = remaining().min(MAX_WAIT);
        let (status, response) = request(&connection, server_id.as_deref(), long_poll).await?;
        if status != StatusCode::SERVICE_UNAVAILABLE || remaining().is_zero() {
            break response;
        }
    };

    if options.format.json {
        output::print_json(&response);
    }
    let Verdict { may_stop, text } = Verdict::deserialize(&response)?;
    let server = options.server.as_deref();
    if !may_stop {
        return Err(format!("do not stop {}: {text}", server.unwrap_or("this server")).into());
    }
    if !options.format.json {
        println!("{} may be stopped: {text}", server.unwrap_or("This server"));
    }
    Ok(())
}

/// Requests one verdict. Without `server_id`, it concerns the server that receives the request.
async fn request(
    connection: &Connection,
    server_id: Option<&str>,
    wait: Duration,
) -> Result<(StatusCode, Value), Box<dyn Error>> {
    let wait_ms = wait.as_millis();
    let path = match server_id {
        Some(id) => format!("/v1/kontiki/may-stop-server?server={id}&wait={wait_ms}ms"),
        None => format!("/v1/kontiki/may-stop?wait={wait_ms}ms"),
    };

    let response = connection.open(Method::GET, &path, Body::empty()).await?;
    let status = response.status();
    let body = response.into_body().collect(MAX_BYTES).await?;
    match serde_json::from_slice::<Value>(&body) {
        Ok(verdict) if verdict["MayStop"].is_boolean() => Ok((status, verdict)),
        _ => Err(connection.unexpected(status, &body)),
    }
}

const MAX_BYTES: usize = 1 << 20;
/// The longest wait of one request. The client and proxies close a connection that stays silent.
const MAX_WAIT: Duration = Duration::from_secs(10);
