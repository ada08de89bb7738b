//! `kontiki compare`

use std::error::Error;

use clap::Args;
use http::{Method, StatusCode};
use kontiki::http::Body;
use serde::Deserialize;
use serde_json::Value;

use crate::nomad::{Connection, Format, print_table};
use crate::output;

/// Compare the states of all servers now, and name those that differ.
///
/// Each server reads its whole state. A server that differs from a quorum then heals itself. Exits
/// with 1 unless all servers have taken part and are equal. Servers with many groups compare their
/// catalog, or the group of --group.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    connection: Connection,
    #[command(flatten)]
    format: Format,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Comparison {
    /// Names the servers that differ, and the usual causes.
    pub(crate) difference: Option<String>,
    index: u64,
    servers: Vec<Server>,
    time: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    fingerprint: Option<String>,
    name: String,
    result: String,
}

pub(crate) async fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    let response = request(&options.connection).await?;
    let comparison = Comparison::deserialize(&response)?;
    if options.format.json {
        output::print_json(&response);
    } else {
        println!("Compared at position {}", comparison.index);
        println!();
        let mut rows = vec![["Name", "Result", "Fingerprint"].map(str::to_owned)];
        rows.extend(comparison.servers.iter().map(Server::row));
        print_table(&rows);
    }

    match comparison.failure() {
        Some(failure) => Err(failure.into()),
        None => Ok(()),
    }
}

async fn request(connection: &Connection) -> Result<Value, Box<dyn Error>> {
    let response = connection.open(Method::POST, PATH, Body::empty()).await?;
    let status = response.status();
    let body = response.into_body().collect(MAX_BYTES).await?;

    match status {
        StatusCode::OK => Ok(serde_json::from_slice(&body)?),
        _ => Err(connection.unexpected(status, &body)),
    }
}

impl Comparison {
    /// Returns the time of the comparison, and each server with its result. After a restore
    /// into a new cluster, none of its servers is a member, and there is no summary.
    pub(crate) fn summary(&self) -> Option<String> {
        let result = |server: &Server| format!("{} {}", server.name, server.result);
        let results: Vec<String> = self.servers.iter().map(result).collect();
        (!results.is_empty()).then(|| format!("{} ({})", self.time, results.join(", ")))
    }

    fn failure(&self) -> Option<String> {
        if self.difference.is_some() {
            return self.difference.clone();
        }

        let others = self.servers.iter().filter(|server| server.result != "equal");
        let names: Vec<&str> = others.map(|server| server.name.as_str()).collect();
        let is_incomplete = !names.is_empty() && self.servers.len() > 1;
        is_incomplete.then(|| {
            format!(
                "the state of {} was not compared; such a server is down or slow, has another \
                 application version, or has a state machine without fingerprints",
                names.join(", ")
            )
        })
    }
}

impl Server {
    fn row(&self) -> [String; 3] {
        let fingerprint = self.fingerprint.as_deref().unwrap_or("none");
        [&self.name, &self.result, fingerprint].map(str::to_owned)
    }
}

const PATH: &str = "/v1/kontiki/compare";
const MAX_BYTES: usize = 1 << 20;
