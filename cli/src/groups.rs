//! `kontiki groups`

use std::collections::BTreeMap;
use std::error::Error;

use clap::{Args, Subcommand};
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::nomad::{Endpoint, Format, failed, print_table};
use crate::output;

/// Show the groups of a running cluster, those with problems first, or change them.
///
/// For details of a group, add `--group NUMBER` to `kontiki status` and other commands.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Options {
    #[command(subcommand)]
    change: Option<Change>,
    /// Print all groups, not only the first ones.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    endpoint: Endpoint,
}

#[derive(Subcommand)]
enum Change {
    /// Create a group.
    Create {
        /// The number of the group.
        group: u64,
        /// The kind of the group, by the name that the service has given it.
        kind: String,
        /// The names or addresses of the servers, the preferred leader first. By default, the
        /// cluster selects them.
        servers: Vec<String>,
        #[command(flatten)]
        endpoint: Endpoint,
    },
    /// Move a group to other servers, or change its preferred leader.
    Place {
        /// The number of the group.
        group: u64,
        /// The names or addresses of all servers that the group should have, the preferred leader
        /// first.
        #[arg(required = true)]
        servers: Vec<String>,
        /// Also move the group if it gets fewer replicas. Without this option, nothing is changed
        /// then.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        endpoint: Endpoint,
    },
    /// Remove a group, and delete its data on all servers.
    Remove {
        /// The number of the group.
        group: u64,
        /// Delete the data. Without this option, nothing is changed.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        endpoint: Endpoint,
    },
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct List {
    groups: Vec<Group>,
    servers: Vec<Server>,
    /// The number of groups in each state.
    states: BTreeMap<String, usize>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Group {
    #[serde(rename = "ID")]
    id: String,
    kind: String,
    leader: Option<String>,
    problem: Option<String>,
    servers: Vec<String>,
    settled: bool,
    state: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    address: String,
    #[serde(rename = "ID")]
    id: String,
    name: String,
    responds: Option<bool>,
}

pub(crate) async fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    match &options.change {
        None => list(options).await,
        Some(Change::Create { group, kind, servers, endpoint }) => {
            let create = json!({ "ID": group.to_string(), "Kind": kind, "Servers": servers });
            let is_done = change(endpoint, json!({ "Create": create })).await?;
            if is_done {
                println!("Created group {group}");
            } else {
                println!("Created group {group}, which has no leader yet");
            }
            Ok(())
        }
        Some(Change::Place { group, servers, yes, endpoint }) => {
            place(*group, servers, *yes, endpoint).await
        }
        Some(Change::Remove { group, yes, endpoint }) => remove(*group, *yes, endpoint).await,
    }
}

/// Prints a summary of the groups, the servers that do not respond, and a table of the groups.
async fn list(options: &Options) -> Result<(), Box<dyn Error>> {
    let response = fetch(&options.endpoint).await?;
    if options.format.json {
        output::print_json(&response);
        return Ok(());
    }

    let list = List::deserialize(&response)?;
    let states = list.states.iter().map(|(state, count)| format!(", {count} {state}"));
    println!("{} groups{}", list.groups.len(), states.collect::<String>());
    for server in list.servers.iter().filter(|server| server.responds == Some(false)) {
        let count = list.groups.iter().filter(|group| group.servers.contains(&server.id)).count();
        println!("{} does not respond. It has replicas of {count} groups.", server.title());
    }

    let max_rows = if options.all { usize::MAX } else { MAX_ROWS };
    let mut rows = vec![["Group", "Kind", "Leader", "Servers", "State"].map(str::to_owned)];
    rows.extend(list.groups.iter().take(max_rows).map(|group| list.row(group)));
    if !list.groups.is_empty() {
        println!();
        print_table(&rows);
    }

    let hidden = list.groups.len().saturating_sub(max_rows);
    if hidden > 0 {
        println!("{hidden} more groups, which --all prints");
    }
    Ok(())
}

/// Moves the replicas of a Raft group to `servers`. A move that reduces their number must be
/// confirmed with `yes`. Without it, only its effect is printed.
async fn place(
    group: u64,
    servers: &[String],
    yes: bool,
    endpoint: &Endpoint,
) -> Result<(), Box<dyn Error>> {
    if !yes {
        let list = List::deserialize(fetch(endpoint).await?)?;
        let current = list.find(group)?;
        let before = current.servers.len();
        let after = servers.len();
        if after < before {
            let names = list.names(&current.servers);
            println!("Group {group} ({}) has {before} replicas, on {names}.", current.kind);
            println!("This would leave it with {after}, and delete the data on other servers.");
            println!("Nothing was changed. Run the command again with --yes.");
            return Ok(());
        }
    }

    let place = json!({ "ID": group.to_string(), "Servers": servers });
    let is_done = change(endpoint, json!({ "Place": place })).await?;
    if is_done {
        println!("Group {group} is on these servers");
    } else {
        println!("Group {group} is moving. `kontiki groups` shows when it has arrived.");
    }
    Ok(())
}

async fn remove(group: u64, yes: bool, endpoint: &Endpoint) -> Result<(), Box<dyn Error>> {
    if yes {
        change(endpoint, json!({ "Remove": group.to_string() })).await?;
        println!("Removed group {group}");
        return Ok(());
    }

    let list = List::deserialize(fetch(endpoint).await?)?;
    let current = list.find(group)?;
    let servers = list.names(&current.servers);
    println!("This would delete the data of group {group} ({}) on {servers}.", current.kind);
    println!("Nothing was changed. Run the command again with --yes.");
    Ok(())
}

async fn fetch(endpoint: &Endpoint) -> Result<Value, Box<dyn Error>> {
    let groups = endpoint.connection().get(PATH).await;
    Ok(groups.map_err(failed("Error querying groups"))?)
}

/// Makes a change. Returns whether the servers have completed it.
async fn change(endpoint: &Endpoint, change: Value) -> Result<bool, Box<dyn Error>> {
    let body = json!({ "Change": change }).to_string().into();
    let response = endpoint.connection().send(Method::PUT, PATH, body).await;
    let response = response.map_err(failed("Error changing groups"))?;
    let body: Value = serde_json::from_slice(&response.into_body().collect(MAX_BYTES).await?)?;
    Ok(body["Done"] == true)
}

impl List {
    fn find(&self, group: u64) -> Result<&Group, String> {
        let id = group.to_string();
        self.groups
            .iter()
            .find(|listed| listed.id == id)
            .ok_or_else(|| format!("there is no group {group}"))
    }

    fn row(&self, group: &Group) -> [String; 5] {
        let leader = group.leader.as_slice();
        let state = group.problem.as_ref().unwrap_or(&group.state);
        let changing = if group.settled { "" } else { ", members are changing" };
        [
            group.id.clone(),
            group.kind.clone(),
            if leader.is_empty() { "-".to_owned() } else { self.names(leader) },
            self.names(&group.servers),
            format!("{state}{changing}"),
        ]
    }

    fn names(&self, ids: &[String]) -> String {
        let name = |id: &String| {
            let server = self.servers.iter().find(|server| server.id == *id);
            server.map_or(id.as_str(), Server::title).to_owned()
        };
        ids.iter().map(name).collect::<Vec<_>>().join(", ")
    }
}

impl Server {
    fn title(&self) -> &str {
        if self.name.is_empty() { &self.address } else { &self.name }
    }
}

const PATH: &str = "/v1/kontiki/groups";
const MAX_BYTES: usize = 1 << 20;
/// The table and the lines above it fit into a terminal.
const MAX_ROWS: usize = 20;
