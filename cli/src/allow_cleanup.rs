//! `kontiki allow-cleanup`

use std::error::Error;
use std::time::Duration;

use clap::Args;
use http::{Method, StatusCode};
use kontiki::http::Body;
use serde::Deserialize;
use serde_json::Value;

use crate::nomad::{Connection, Format};
use crate::output;

/// Let a cluster with full disks accept a few commands, so that you can delete data.
///
/// Stop all other writers first: any command can use up the allowance. Each call replaces the
/// previous allowance. Exits with 1 if the leader grants nothing. Servers with many groups need
/// --group.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    connection: Connection,
    #[command(flatten)]
    format: Format,
    /// Accept at most so many bytes of commands; 0 withdraws the allowance. By default, as many as
    /// the leader can grant, which is at most 1 MiB.
    #[arg(long)]
    bytes: Option<u64>,
    /// End the allowance after this time, at most 1h.
    #[arg(long, default_value = "10m", value_parser = humantime::parse_duration)]
    duration: Duration,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Allowance {
    duration_ms: u64,
    granted_bytes: u64,
}

pub(crate) async fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    let response = request(options).await?;
    if options.format.json {
        output::print_json(&response);
        return Ok(());
    }

    let Allowance { duration_ms, granted_bytes } = Allowance::deserialize(&response)?;
    if granted_bytes == 0 {
        println!("The allowance is withdrawn");
        return Ok(());
    }

    let duration = humantime::format_duration(Duration::from_millis(duration_ms));
    println!("The leader accepts {granted_bytes} bytes of commands despite full disks.");
    println!("This ends after {duration}, or when the leader changes. Delete data now.");
    Ok(())
}

async fn request(options: &Options) -> Result<Value, Box<dyn Error>> {
    let duration_ms = options.duration.as_millis();
    let limit = options.bytes.map(|bytes| format!("&bytes={bytes}")).unwrap_or_default();
    let path = format!("/v1/kontiki/allow-cleanup?duration={duration_ms}ms{limit}");

    let response = options.connection.open(Method::POST, &path, Body::empty()).await?;
    let status = response.status();
    let body = response.into_body().collect(MAX_BYTES).await?;

    match status {
        StatusCode::OK => Ok(serde_json::from_slice(&body)?),
        _ => Err(options.connection.unexpected(status, &body)),
    }
}

const MAX_BYTES: usize = 1 << 20;
