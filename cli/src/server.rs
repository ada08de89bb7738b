//! `kontiki server`

use std::collections::BTreeMap;
use std::error::Error;

use clap::Subcommand;
use serde::Deserialize;
use serde_json::Value;

use crate::nomad::{Connection, Format, failed, print_table};

/// Show the servers of a running cluster.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// List the members, and whether each one responds.
    Members {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        connection: Connection,
    },
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Members {
    members: Vec<Member>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Member {
    addr: String,
    name: String,
    port: u16,
    status: String,
    tags: BTreeMap<String, String>,
}

pub(crate) async fn run(command: &Command) -> Result<(), Box<dyn Error>> {
    let Command::Members { format, connection } = command;
    let response: Value =
        connection.get("/v1/agent/members").await.map_err(failed("Error querying servers"))?;
    if format.json {
        println!("{}", response["Members"]);
        return Ok(());
    }
    let Members { members } = Members::deserialize(response)?;

    // Print the members even if the request for the leader fails, and report its error afterwards.
    let leader: Result<String, _> = connection.get("/v1/status/leader").await;
    print_members(members, leader.as_deref().unwrap_or_default());
    leader.map_err(failed("Error determining leaders"))?;
    Ok(())
}

/// Prints a table of the members, sorted by name.
fn print_members(mut members: Vec<Member>, leader_address: &str) {
    members.sort_by(|a, b| a.name.cmp(&b.name));

    let header = [
        "Name",
        "Address",
        "Port",
        "Status",
        "Leader",
        "Raft Version",
        "Build",
        "Datacenter",
        "Region",
    ];
    let mut rows = vec![header.map(str::to_owned)];

    for Member { addr, name, port, status, tags } in members {
        let tag = |key: &str| tags.get(key).cloned().unwrap_or_default();
        // An IPv6 address needs brackets before a port.
        let host = if addr.contains(':') { format!("[{addr}]") } else { addr.clone() };
        // The leader is identified by its Raft address, whose port is in a tag.
        let raft_address = format!("{host}:{}", tag("port"));
        let is_leader = leader_address == raft_address;
        rows.push([
            name,
            addr,
            port.to_string(),
            status,
            is_leader.to_string(),
            tag("raft_vsn"),
            tag("build"),
            tag("dc"),
            tag("region"),
        ]);
    }
    print_table(&rows);
}
