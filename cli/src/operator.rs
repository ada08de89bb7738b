//! `kontiki operator`

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use futures::io::{AsyncReadExt as _, Cursor};
use http::{Method, Response};
use kontiki::http::Body;
use kontiki::runtime::{Runtime as _, Smol};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::autopilot;
use crate::new_file::NewFile;
use crate::nomad::{Connection, Format, escaped, failed, print_table};
use crate::output;
use crate::progress::{self, Counted};
use crate::status::find_id;

/// Manage a running cluster through the operator API.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Send a GET request to the API, and print the response.
    Api {
        /// The path, for example /v1/agent/self.
        path: String,
        #[command(flatten)]
        connection: Connection,
    },
    #[command(subcommand)]
    Autopilot(autopilot::Command),
    #[command(subcommand)]
    Raft(Raft),
    #[command(subcommand)]
    Snapshot(Snapshot),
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
        /// The id of the member.
        #[arg(long)]
        peer_id: Option<String>,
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

/// The next leader.
#[derive(Args)]
pub(crate) struct Target {
    /// The id of the next leader.
    #[arg(long)]
    peer_id: Option<String>,
    /// The address of the next leader.
    #[arg(long)]
    peer_address: Option<String>,
}

/// Write and restore backups.
#[derive(Subcommand)]
pub(crate) enum Snapshot {
    /// Write a backup to a new file.
    Save {
        /// The file. The default name contains the time.
        file: Option<PathBuf>,
        /// Accept the state of a server that has no leader.
        #[arg(long)]
        stale: bool,
        #[command(flatten)]
        connection: Connection,
    },
    /// Replace the state of the cluster with a backup.
    Restore {
        /// The backup.
        file: PathBuf,
        #[command(flatten)]
        connection: Connection,
    },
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
        Command::Api { path, connection } => {
            let response = connection.open(Method::GET, path, Body::empty()).await?;
            let body = response.into_body().collect(usize::MAX).await?;
            Ok(output::write(&body)?)
        }
        Command::Autopilot(command) => autopilot::run(command).await,
        Command::Raft(command) => raft(command).await,
        Command::Snapshot(Snapshot::Restore { file, connection }) => {
            restore(file, connection).await
        }
        Command::Snapshot(Snapshot::Save { file, stale, connection }) => {
            save(file.clone(), *stale, connection).await
        }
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
        Raft::RemovePeer { peer_id, connection } => {
            remove_peer(peer_id.as_deref(), connection).await
        }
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

async fn remove_peer(peer_id: Option<&str>, connection: &Connection) -> Result<(), Box<dyn Error>> {
    let peer_id = peer_id.ok_or("Missing peer id required")?;
    let path = format!("/v1/operator/raft/peer?id={}", escaped(peer_id));
    let removed = connection.send(Method::DELETE, &path, Body::empty()).await;
    removed.map_err(failed("Error removing peer"))?;
    println!("Removed peer with id {peer_id:?}");
    Ok(())
}

async fn transfer_leadership(
    target: &Target,
    connection: &Connection,
) -> Result<(), Box<dyn Error>> {
    let invalid = |error: &str| format!("Error transferring leadership to peer: {error}");
    let (key, value) = match (&target.peer_id, &target.peer_address) {
        (Some(_), Some(_)) => {
            return Err(invalid("cannot give both an address and id").into());
        }
        (Some(id), None) => ("id", id),
        (None, Some(address)) => ("address", address),
        (None, None) => {
            let text = "an address or id is required for the destination peer";
            return Err(invalid(text).into());
        }
    };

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

/// Writes a backup to a temporary file, and renames it if its hash is correct.
async fn save(
    file: Option<PathBuf>,
    stale: bool,
    connection: &Connection,
) -> Result<(), Box<dyn Error>> {
    let now = Smol::new().wall_clock().duration_since(SystemTime::UNIX_EPOCH)?.as_secs();
    let group = connection.group.map(|group| format!("-group-{group}")).unwrap_or_default();
    let file = file.unwrap_or_else(|| format!("kontiki-state-{now}{group}.snap").into());
    if file.exists() {
        return Err(format!("Destination file already exists: {file:?}").into());
    }

    let query = if stale { "?stale=" } else { "" };
    let path = format!("/v1/operator/snapshot{query}");
    let response = connection.send(Method::GET, &path, Body::empty()).await;
    let response = response.map_err(failed("Failed to get snapshot file"))?;

    // Without a handler, a signal would end the process and leave the temporary file.
    let signal = kontiki::shutdown_signal()?;
    let interrupted = async {
        signal.await;
        Err(format!("interrupted before {} was complete", file.display()).into())
    };
    smol::future::or(interrupted, download(response, &file)).await?;

    println!("State file written to {}", file.display());
    Ok(())
}

/// Writes the body of a response to a file, which gets its name only if the digest is correct.
async fn download(response: Response<Body>, file: &Path) -> Result<(), Box<dyn Error>> {
    let (head, body) = response.into_parts();
    let reader = match body {
        Body::Stream(reader) => reader,
        Body::Full(bytes) => Box::pin(Cursor::new(bytes)),
        _ => return Err("unexpected response".into()),
    };
    let mut stream = Counted { reader, bar: progress::bar(None) };

    let mut out = NewFile::create(file)?;
    let mut hash = Sha256::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let read = stream.read(&mut chunk).await.map_err(Into::into);
        let read = read.map_err(failed("Failed to download snapshot file"))?;
        if read == 0 {
            break;
        }
        hash.update(&chunk[..read]);
        out.write(&chunk[..read])?;
    }

    let digest = format!("sha-256={}", STANDARD.encode(hash.finalize()));
    if head.headers.get("digest").is_none_or(|expected| *expected != digest) {
        return Err("Failed to download snapshot file: mismatch checksum".into());
    }
    Ok(out.finish()?)
}

async fn restore(file: &Path, connection: &Connection) -> Result<(), Box<dyn Error>> {
    let opened = smol::fs::File::open(file).await;
    let backup = opened.map_err(|error| format!("{}: {error}", file.display()))?;
    let bar = progress::bar(Some(backup.metadata().await?.len()));
    let body = Body::Stream(Box::pin(Counted { reader: backup, bar }));

    let restored = connection.send(Method::PUT, "/v1/operator/snapshot", body).await;
    let response = restored.map_err(failed("Failed to get restore snapshot"))?;
    println!("Snapshot Restored");

    if let Some(notice) = response.headers().get("kontiki-notice") {
        println!("Note: {}", String::from_utf8_lossy(notice.as_bytes()));
    }
    Ok(())
}

const CHUNK_BYTES: usize = 64 << 10;
