//! `kontiki operator`

mod api;
mod snapshot;

use std::error::Error;

use clap::{Args, Subcommand};
use http::Method;
use kontiki::http::Body;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::autopilot;
use crate::nomad::{Connection, Format, escaped, failed, print_table};
use crate::status::find_id;

/// Manage a running cluster through the operator API.
#[derive(Subcommand)]
pub(crate) enum Command {
    Api(api::Options),
    #[command(subcommand)]
    Autopilot(autopilot::Command),
    #[command(subcommand)]
    Raft(Raft),
    #[command(subcommand)]
    Snapshot(snapshot::Command),
}

/// Show and change the members.
#[derive(Subcommand)]
pub(crate) enum Raft {
    /// Let the leader add a new witness, after the last one was removed.
    AddWitness {
        #[command(flatten)]
        connection: Connection,
    },
    /// List the members.
    ListPeers {
        /// Accept the response of a server that has no leader.
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        connection: Connection,
    },
    /// Remove a member.
    RemovePeer {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        connection: Connection,
    },
    /// Remove the witness. Without an option, both servers are needed afterwards.
    RemoveWitness {
        /// Remove the voter with this name, address or id in the same step, for example a lost one.
        /// The witness returns by itself when the cluster has two voters again.
        #[arg(long, value_name = "SERVER")]
        with_peer: Option<String>,
        /// Make the learner with this name, address or id the third voter in the same step.
        #[arg(long, value_name = "SERVER", conflicts_with = "with_peer")]
        promote: Option<String>,
        #[command(flatten)]
        connection: Connection,
    },
    /// Make another server the leader.
    TransferLeadership {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        connection: Connection,
    },
}

/// Selects a member.
#[derive(Args)]
pub(crate) struct Target {
    /// The id of the member.
    #[arg(long)]
    peer_id: Option<String>,
    /// The address of the member.
    #[arg(long)]
    peer_address: Option<String>,
}

impl Target {
    /// Returns the name and the value of the query parameter, or the error `if_missing`.
    fn parameter(&self, if_missing: &'static str) -> Result<(&'static str, &str), &'static str> {
        match (&self.peer_id, &self.peer_address) {
            (Some(_), Some(_)) => Err("cannot give both an address and id"),
            (Some(id), None) => Ok(("id", id)),
            (None, Some(address)) => Ok(("address", address)),
            (None, None) => Err(if_missing),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Configuration {
    #[serde(default)]
    servers: Option<Vec<Peer>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Peer {
    address: String,
    #[serde(rename = "ID")]
    id: String,
    leader: bool,
    node: String,
    raft_protocol: String,
    voter: bool,
}

pub(crate) async fn run(command: &Command) -> Result<(), Box<dyn Error>> {
    match command {
        Command::Api(options) => api::run(options).await,
        Command::Autopilot(command) => autopilot::run(command).await,
        Command::Raft(command) => raft(command).await,
        Command::Snapshot(command) => snapshot::run(command).await,
    }
}

async fn raft(command: &Raft) -> Result<(), Box<dyn Error>> {
    match command {
        Raft::AddWitness { connection } => add_witness(connection).await,
        Raft::RemoveWitness { with_peer, promote, connection } => {
            remove_witness(with_peer.as_deref(), promote.as_deref(), connection).await
        }
        Raft::ListPeers { stale, format, connection } => {
            list_peers(*stale, format, connection).await
        }
        Raft::RemovePeer { target, connection } => remove_peer(target, connection).await,
        Raft::TransferLeadership { target, connection } => {
            transfer_leadership(target, connection).await
        }
    }
}

async fn add_witness(connection: &Connection) -> Result<(), Box<dyn Error>> {
    change_members(json!("AddWitness"), connection).await?;
    println!("The leader adds the witness; `kontiki status` shows when it is ready");
    Ok(())
}

/// Removes the witness, and optionally removes a voter or promotes a learner in the same step.
async fn remove_witness(
    with_peer: Option<&str>,
    promote: Option<&str>,
    connection: &Connection,
) -> Result<(), Box<dyn Error>> {
    let change = match (with_peer, promote) {
        (Some(old), _) => json!({ "RemoveWithWitness": find_id(connection, old).await? }),
        (_, Some(new)) => json!({ "ReplaceWitness": find_id(connection, new).await? }),
        _ => json!("RemoveWitness"),
    };
    change_members(change, connection).await?;

    println!("The cluster has no witness");
    if with_peer.is_some() {
        println!("The witness returns by itself when the cluster has two voters again");
        println!("If `kontiki status` does not show it then, run `add-witness`");
    }
    Ok(())
}

async fn remove_peer(target: &Target, connection: &Connection) -> Result<(), Box<dyn Error>> {
    let (key, value) = target.parameter("Missing peer id required")?;
    let path = format!("/v1/operator/raft/peer?{key}={}", escaped(value));
    let removed = connection.send(Method::DELETE, &path, Body::empty()).await;
    removed.map_err(failed("Error removing peer"))?;
    println!("Removed peer with {key} {value:?}");
    Ok(())
}

async fn transfer_leadership(
    target: &Target,
    connection: &Connection,
) -> Result<(), Box<dyn Error>> {
    let (key, value) = target
        .parameter("an address or id is required for the destination peer")
        .map_err(|error| format!("Error transferring leadership to peer: {error}"))?;

    let path = format!("/v1/operator/raft/transfer-leadership?{key}={}", escaped(value));
    let transferred = connection.send(Method::PUT, &path, Body::empty()).await;
    transferred.map_err(failed("Error transferring leadership to peer"))?;
    println!("Transferred leadership to peer with {key} {value:?}");
    Ok(())
}

async fn change_members(change: Value, connection: &Connection) -> Result<(), String> {
    let body = json!({ "Change": change }).to_string().into();
    let changed = connection.send(Method::POST, "/v1/kontiki/membership", body).await;
    changed.map(drop).map_err(failed("Error changing the members"))
}

/// Prints the Raft membership. With `stale`, the response need not come from the leader.
async fn list_peers(
    stale: bool,
    format: &Format,
    connection: &Connection,
) -> Result<(), Box<dyn Error>> {
    let query = if stale { "?stale=" } else { "" };
    let path = format!("/v1/operator/raft/configuration{query}");
    let configuration: Result<Value, _> = connection.get(&path).await;
    let configuration = configuration.map_err(failed("Failed to retrieve raft configuration"))?;
    if format.json {
        println!("{configuration}");
        return Ok(());
    }

    let configuration = Configuration::deserialize(configuration)?;
    let mut peers = configuration.servers.unwrap_or_default();
    peers.sort_by(|a, b| a.node.cmp(&b.node));

    let header = ["Node", "ID", "Address", "State", "Voter", "RaftProtocol"];
    let mut rows = vec![header.map(str::to_owned)];
    for Peer { address, id, leader, node, raft_protocol, voter } in peers {
        let state = if leader { "leader" } else { "follower" };
        rows.push([node, id, address, state.to_owned(), voter.to_string(), raft_protocol]);
    }
    print_table(&rows);
    Ok(())
}
