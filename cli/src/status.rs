//! `kontiki status`

use std::error::Error;
use std::io::{IsTerminal as _, stdout};
use std::time::Duration;

use clap::Args;
use kontiki::{Chain, NodeId};
use serde::Deserialize;
use serde_json::Value;

use crate::compare::Comparison;
use crate::nomad::{Connection, Format, print_table};
use crate::output;
use crate::versions::Versions;

/// Show the leader of a running cluster, the unhealthy servers, and how many more may fail.
///
/// Exits with 1 if the server was removed, or reaches no leader or no quorum of the voters, if
/// nothing can commit, while a restore rejects commands, or if the states of the servers differ.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    connection: Connection,
    #[command(flatten)]
    format: Format,
    /// Print the state every second, until Ctrl-C.
    #[arg(long)]
    watch: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Status {
    comparison: Option<Comparison>,
    health: String,
    leader_address: String,
    lost_disks: Vec<Note>,
    majority_lost: bool,
    outage: Option<String>,
    overloaded: bool,
    ready: bool,
    #[serde(default)]
    removed: bool,
    restore: Option<Restore>,
    servers: Vec<Server>,
    snapshot_error: Option<String>,
    transport_error: Option<String>,
    migration_error: Option<String>,
    pending_migration: Option<String>,
    pending_expiry: Option<String>,
    busy_with: Option<String>,
    term: u64,
    tolerated_failures: Option<usize>,
    witness: Option<Note>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    address: String,
    has_corrupt_files: bool,
    #[serde(rename = "ID")]
    id: String,
    leader: bool,
    missing_entries: Option<u64>,
    name: String,
    problem: Option<String>,
    responds: Option<bool>,
    role: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Note {
    text: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Restore {
    step: String,
    text: String,
}

/// Returns the id of the member with this name, address or id.
pub(crate) async fn find_id(connection: &Connection, text: &str) -> Result<String, Box<dyn Error>> {
    // The id of a removed server is valid too: an operator repeats a removal after an error.
    if text.parse::<NodeId>().is_ok() {
        return Ok(text.to_owned());
    }

    let Status { servers, .. } = connection.get(PATH).await?;
    if let Some(server) =
        servers.iter().find(|server| server.title() == text || server.address == text)
    {
        return Ok(server.id.clone());
    }

    let names = servers.iter().map(Server::title).collect::<Vec<_>>().join(", ");
    Err(format!("no member has the name, address or id {text:?}; the members are {names}").into())
}

pub(crate) async fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    if !options.watch {
        return print(options).await;
    }

    loop {
        if stdout().is_terminal() {
            // Clears the terminal.
            output::write(b"\x1b[2J\x1b[H")?;
        }
        match print(options).await {
            // Programs parse the JSON on the standard output, so keep errors out of it.
            Err(error) if options.format.json => eprintln!("{}", Chain(&*error)),
            Err(error) => println!("{}", Chain(&*error)),
            Ok(()) => {}
        }

        let is_output_open = output::end_paragraph();
        if !is_output_open {
            return Ok(());
        }
        smol::Timer::after(Duration::from_secs(1)).await;
    }
}

async fn print(options: &Options) -> Result<(), Box<dyn Error>> {
    let response: Value = options.connection.get(PATH).await?;
    if options.format.json {
        output::print_json(&response);
    }

    let status = Status::deserialize(&response)?;
    if !options.format.json {
        if let Some(note) = Versions::deserialize(&response)?.note() {
            println!("Versions: {note} (see `kontiki versions`)");
        }
        print_text(&status);
    }

    match status.failure() {
        Some(failure) => Err(failure.into()),
        None => Ok(()),
    }
}

/// Prints any problems, a summary of the cluster, and a table of its servers.
fn print_text(status: &Status) {
    if !status.ready {
        println!("The server is not ready: {}", status.health);
    }
    if status.majority_lost {
        output::print_lines(WITHOUT_QUORUM);
    }
    if status.overloaded {
        println!("The server is overloaded: commands arrive faster than it applies them");
    }
    if let Some(reason) = &status.snapshot_error {
        println!("The server cannot take snapshots, so its log grows: {reason}");
    }
    if let Some(reason) = &status.transport_error {
        println!("The transport fails: {reason}");
    }
    if let Some(restore) = &status.restore {
        println!("Restore: {}", restore.text);
    }
    if let Some(work) = &status.busy_with {
        println!("Commands wait: {work}");
    }
    if let Some(reason) = status.migration_error.as_ref().or(status.pending_migration.as_ref()) {
        println!("The database keeps its old schema: {reason}");
    }
    if let Some(reason) = &status.pending_expiry {
        println!("TTLs do not expire: {reason}");
    }
    for server in status.servers.iter().filter(|server| server.has_corrupt_files) {
        let name = server.title();
        println!("{name} has corrupt files: do not restart it before it has replaced them");
    }
    if status.servers.iter().any(|server| server.problem.as_deref() == Some("has a full disk")) {
        println!("A disk is full: see kontiki::guide::full_disk");
    }
    for lost in &status.lost_disks {
        println!("Lost disk: {}", lost.text);
    }
    if let Some(witness) = &status.witness {
        println!("Witness: {}", witness.text);
    }

    let leader = status.servers.iter().find(|server| server.leader);
    let leader_title = leader.map_or("none", Server::title);
    println!("Leader: {leader_title} (term {})", status.term);
    if let Some(summary) = status.comparison.as_ref().and_then(Comparison::summary) {
        println!("States last compared: {summary}");
    }
    let tolerated = match status.tolerated_failures {
        Some(count) => count.to_string(),
        None => "unknown".to_owned(),
    };
    println!("Servers that may still fail: {tolerated}");
    println!();

    let mut servers = Vec::from_iter(&status.servers);
    servers.sort_by_key(|server| server.title());
    let mut rows = vec![["Name", "Address", "Role", "State", "Log", "ID"].map(str::to_owned)];
    rows.extend(servers.iter().map(|server| server.row(status)));
    print_table(&rows);
}

impl Status {
    /// Returns why the cluster is unavailable to this server, or may give wrong results.
    fn failure(&self) -> Option<String> {
        if self.removed {
            return Some("this server is no longer a member, so ask another one".to_owned());
        }
        if self.outage.is_some() {
            return self.outage.clone();
        }
        if let Some(restore) = self.restore.as_ref().filter(|restore| restore.step == "replacing") {
            return Some(restore.text.clone());
        }

        // A server that is behind may have a leader that is not in its list of servers yet.
        let has_leader = self.ready || !self.leader_address.is_empty();
        let problem = if self.majority_lost {
            "the server reaches no quorum of the voters"
        } else if !has_leader {
            "the server knows no leader"
        } else {
            let difference = self.comparison.as_ref()?.difference.as_ref()?;
            return Some(difference.clone());
        };

        let silent = self.servers.iter().filter(|server| server.responds == Some(false));
        let silent: Vec<&str> = silent.map(Server::title).collect();
        if silent.is_empty() {
            return Some(problem.to_owned());
        }
        Some(format!("{problem}: no response from {}", silent.join(", ")))
    }
}

impl Server {
    fn title(&self) -> &str {
        if self.name.is_empty() { &self.address } else { &self.name }
    }

    fn row(&self, status: &Status) -> [String; 6] {
        let state = self.problem.as_deref().unwrap_or(match self.responds {
            Some(true) => "responds",
            Some(false) => "does not respond",
            None => "unknown",
        });
        let log = self.log_state(status);
        let role = if self.leader { "leader" } else { &self.role };
        [self.title(), &self.address, role, state, &log, &self.id].map(str::to_owned)
    }

    /// Describes how far the log of this server is behind.
    fn log_state(&self, status: &Status) -> String {
        if self.leader {
            return "up to date".to_owned();
        }
        if status.tolerated_failures.is_none() {
            // No leader responds, so the server does not know what the cluster has committed.
            return "unknown".to_owned();
        }

        match self.missing_entries {
            None => "unknown".to_owned(),
            Some(0) => "up to date".to_owned(),
            Some(1) => "1 entry behind".to_owned(),
            Some(missing) => format!("{missing} entries behind"),
        }
    }
}

const PATH: &str = "/v1/kontiki/status";
const WITHOUT_QUORUM: &str = "\
Without a quorum, this server accepts no commands. Start the servers that do not respond, or repair
the network. Only if their disks are lost for good, stop all servers, and run `kontiki data recover`
on one that has kept its data. A peers.json in the data directory has no effect.";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn log_is_unknown_without_a_leader() {
        let status = json!({
            "Health": "", "LeaderAddress": "", "LostDisks": [], "MajorityLost": false,
            "Overloaded": false, "Ready": false, "Term": 1,
            "Servers": [{
                "Address": "a", "HasCorruptFiles": false, "ID": "id", "Leader": false,
                "MissingEntries": 0, "Name": "n1", "Responds": true, "Role": "voter",
            }],
        });
        let status = Status::deserialize(&status).unwrap();
        assert_eq!(
            status.servers[0].row(&status),
            ["n1", "a", "voter", "responds", "unknown", "id"]
        );
    }

    #[test]
    fn restore_is_a_failure_only_while_it_rejects_commands() {
        for (step, is_failure) in [("receiving", false), ("replacing", true), ("done", false)] {
            let status = json!({
                "Health": "", "LeaderAddress": "a", "LostDisks": [], "MajorityLost": false,
                "Overloaded": false, "Ready": true, "Term": 1, "Servers": [],
                "Restore": { "Step": step, "Text": "" },
            });
            assert_eq!(Status::deserialize(&status).unwrap().failure().is_some(), is_failure);
        }
    }

    #[test]
    fn missing_leader_or_majority_is_a_failure() {
        let failure = |leader: &str, is_lost: bool, responds: Option<bool>| {
            let server = |name: &str, responds: Option<bool>| {
                json!({
                    "Address": "a", "HasCorruptFiles": false, "ID": "id", "Leader": false,
                    "Name": name, "Responds": responds, "Role": "voter",
                })
            };
            let status = json!({
                "Health": "", "LeaderAddress": leader, "LostDisks": [], "MajorityLost": is_lost,
                "Overloaded": false, "Ready": !leader.is_empty(), "Term": 1,
                "Servers": [server("n2", responds), server("n3", responds)],
            });
            Status::deserialize(&status).unwrap().failure()
        };
        assert_eq!(failure("a", false, Some(true)), None);
        let lost = "the server reaches no quorum of the voters: no response from n2, n3";
        assert_eq!(failure("", true, Some(false)).unwrap(), lost);
        assert_eq!(failure("a", true, Some(false)).unwrap(), lost, "before it steps down");
        assert_eq!(failure("", false, None).unwrap(), "the server knows no leader");
    }
}
