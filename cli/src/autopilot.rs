//! `kontiki operator autopilot`

use std::error::Error;

use clap::{Args, Subcommand};
use http::Method;
use kontiki::http::Body;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::go_flags::parse_bool;
use crate::nomad::{Connection, Format, failed, print_table};
use crate::output;

/// Show and change how the leader judges and maintains the servers.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show the settings.
    GetConfig {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        connection: Connection,
    },
    /// Show the health of each server. Fails if one is unhealthy.
    Health {
        #[command(flatten)]
        format: Format,
        #[command(flatten)]
        connection: Connection,
    },
    /// Change some settings.
    SetConfig {
        #[command(flatten)]
        changes: Changes,
        #[command(flatten)]
        connection: Connection,
    },
}

/// The settings to change. The others stay the same.
#[derive(Args)]
pub(crate) struct Changes {
    /// Remove servers that have failed for the dead server timeout.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    cleanup_dead_servers: Option<bool>,
    /// The time after which a server that does not respond is removed, for example 30m. Nomad has
    /// no such setting.
    #[arg(long, value_name = "TIME")]
    dead_server_timeout: Option<String>,
    /// The time after which a server that does not respond is unhealthy, for example 200ms.
    #[arg(long, value_name = "TIME")]
    last_contact_threshold: Option<String>,
    /// The number of missing log entries above which a server is unhealthy.
    #[arg(long, value_name = "COUNT")]
    max_trailing_logs: Option<u64>,
    /// The number of voters that autopilot always keeps.
    #[arg(long, value_name = "COUNT")]
    min_quorum: Option<u64>,
    /// The time for which a new server must be healthy before it votes, for example 10s.
    #[arg(long, value_name = "TIME")]
    server_stabilization_time: Option<String>,
    /// Keep one voter in each zone.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    enable_redundancy_zones: Option<bool>,
    /// Has an effect only in Nomad Enterprise.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    disable_upgrade_migration: Option<bool>,
    /// Has an effect only in Nomad Enterprise.
    #[arg(long, value_name = "BOOL", value_parser = parse_bool)]
    enable_custom_upgrades: Option<bool>,
}

impl Changes {
    fn apply(&self, settings: &mut Map<String, Value>) {
        let changes: [(&str, Option<Value>); 9] = [
            ("CleanupDeadServers", self.cleanup_dead_servers.map(Value::from)),
            ("DeadServerTimeout", self.dead_server_timeout.clone().map(Value::from)),
            ("LastContactThreshold", self.last_contact_threshold.clone().map(Value::from)),
            ("MaxTrailingLogs", self.max_trailing_logs.map(Value::from)),
            ("MinQuorum", self.min_quorum.map(Value::from)),
            ("ServerStabilizationTime", self.server_stabilization_time.clone().map(Value::from)),
            ("EnableRedundancyZones", self.enable_redundancy_zones.map(Value::from)),
            ("DisableUpgradeMigration", self.disable_upgrade_migration.map(Value::from)),
            ("EnableCustomUpgrades", self.enable_custom_upgrades.map(Value::from)),
        ];
        for (name, value) in changes {
            if let Some(value) = value {
                settings.insert(name.to_owned(), value);
            }
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Report {
    failure_tolerance: u64,
    healthy: bool,
    leader: String,
    servers: Option<Vec<Server>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    last_contact: String,
    #[serde(rename = "ID")]
    id: String,
    name: String,
    address: String,
    serf_status: String,
    version: String,
    leader: bool,
    last_term: u64,
    last_index: u64,
    healthy: bool,
    voter: bool,
    stable_since: String,
}

pub(crate) async fn run(command: &Command) -> Result<(), Box<dyn Error>> {
    match command {
        Command::GetConfig { format, connection } => print_settings(format, connection).await,
        Command::Health { format, connection } => health(format, connection).await,
        Command::SetConfig { changes, connection } => change_settings(changes, connection).await,
    }
}

async fn print_settings(format: &Format, connection: &Connection) -> Result<(), Box<dyn Error>> {
    let settings = settings(connection).await?;
    if format.json {
        println!("{}", Value::Object(settings));
        return Ok(());
    }

    for name in NAMES {
        match settings.get(name) {
            Some(Value::String(text)) => println!("{name} = {text}"),
            Some(value) => println!("{name} = {value}"),
            None => {}
        }
    }
    Ok(())
}

/// Reads the settings, and writes them back with the changes in a compare-and-swap.
async fn change_settings(changes: &Changes, connection: &Connection) -> Result<(), Box<dyn Error>> {
    let mut settings = settings(connection).await?;
    changes.apply(&mut settings);

    let index = settings.get("ModifyIndex").and_then(Value::as_u64).unwrap_or_default();
    let path = format!("{SETTINGS}?cas={index}");
    let body = serde_json::to_vec(&settings)?.into();
    let response = connection
        .send(Method::PUT, &path, body)
        .await
        .map_err(failed("Error setting Autopilot configuration"))?;

    let response_body = response.into_body().collect(MAX_BYTES).await?;
    let is_updated: bool = serde_json::from_slice(&response_body)?;
    if !is_updated {
        return Err("Configuration could not be atomically updated, please try again".into());
    }
    println!("Configuration updated!");
    Ok(())
}

async fn settings(connection: &Connection) -> Result<Map<String, Value>, Box<dyn Error>> {
    let settings = connection.get(SETTINGS).await;
    Ok(settings.map_err(failed("Error querying Autopilot configuration"))?)
}

/// Prints the health report. Returns an error if a server is unhealthy.
async fn health(format: &Format, connection: &Connection) -> Result<(), Box<dyn Error>> {
    let path = "/v1/operator/autopilot/health";
    let response = connection.open(Method::GET, path, Body::empty()).await?;
    let status = response.status().as_u16();
    let body = response.into_body().collect(MAX_BYTES).await?;

    // Status 429 has a report if a server is unhealthy, and a text if there are too many clients.
    let has_report = status == 200 || (status == 429 && body.starts_with(b"{"));
    if !has_report {
        let text = String::from_utf8_lossy(&body);
        return Err(format!("Error querying Autopilot health: {status} ({})", text.trim()).into());
    }

    let report: Report = serde_json::from_slice(&body)?;
    let is_healthy = report.healthy;
    if format.json {
        output::print_lines(&String::from_utf8_lossy(&body));
    } else {
        report.print();
    }
    if is_healthy { Ok(()) } else { Err("a server is unhealthy".into()) }
}

impl Report {
    /// Prints a summary of the cluster, and a table with the health of each server.
    fn print(self) {
        println!("Healthy: {}", self.healthy);
        println!("FailureTolerance: {}", self.failure_tolerance);
        println!("Leader: {}", self.leader);

        let header = [
            "ID",
            "Name",
            "Address",
            "SerfStatus",
            "Version",
            "Leader",
            "Voter",
            "Healthy",
            "LastContact",
            "LastTerm",
            "LastIndex",
            "StableSince",
        ];
        let mut rows = vec![header.map(str::to_owned)];
        for server in self.servers.unwrap_or_default() {
            rows.push([
                server.id,
                server.name,
                server.address,
                server.serf_status,
                server.version,
                server.leader.to_string(),
                server.voter.to_string(),
                server.healthy.to_string(),
                server.last_contact,
                server.last_term.to_string(),
                server.last_index.to_string(),
                server.stable_since,
            ]);
        }
        print_table(&rows);
    }
}

const SETTINGS: &str = "/v1/operator/autopilot/configuration";
/// The settings in the order of Nomad. Its servers do not have the last one.
const NAMES: [&str; 9] = [
    "CleanupDeadServers",
    "LastContactThreshold",
    "MaxTrailingLogs",
    "MinQuorum",
    "ServerStabilizationTime",
    "EnableRedundancyZones",
    "DisableUpgradeMigration",
    "EnableCustomUpgrades",
    "DeadServerTimeout",
];
const MAX_BYTES: usize = 1 << 20;
