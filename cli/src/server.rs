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
    let members = connection.get("/v1/agent/members").await;
    let members: Value = members.map_err(failed("Error querying servers"))?;
    if format.json {
        println!("{}", members["Members"]);
        return Ok(());
    }
    let members = Members::deserialize(members)?;
    let leader: Result<String, _> = connection.get("/v1/status/leader").await;
    let known = leader.as_deref().unwrap_or_default();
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
    let mut all = members.members;
    all.sort_by(|a, b| a.name.cmp(&b.name));
    for Member { addr, name, port, status, tags } in all {
        let tag = |key: &str| tags.get(key).cloned().unwrap_or_default();
        let host = if addr.contains(':') { format!("[{addr}]") } else { addr.clone() };
        let leads = known == format!("{host}:{}", tag("port"));
        let (raft, build) = (tag("raft_vsn"), tag("build"));
        let (port, leads) = (port.to_string(), leads.to_string());
        rows.push([name, addr, port, status, leads, raft, build, tag("dc"), tag("region")]);
    }
    print_table(&rows);
    leader.map_err(failed("Error determining leaders"))?;
    Ok(())
}
