//! `kontiki versions`

use std::error::Error;

use clap::{Args, ValueEnum};
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::nomad::{Connection, Format, print_table};
use crate::output;

/// Show the version that the cluster uses, and those that its servers support. Pin it during an
/// upgrade, so that a rollback stays possible.
#[derive(Args)]
pub(crate) struct Options {
    /// A change to make first. It needs a management token.
    action: Option<Action>,
    #[command(flatten)]
    connection: Connection,
    #[command(flatten)]
    format: Format,
}

#[derive(Clone, Copy, Eq, PartialEq, ValueEnum)]
enum Action {
    /// Pin the active version, even after all servers support a newer one.
    #[value(alias = "pin")]
    Hold,
    /// Let the active version rise. Servers with an older release then no longer start.
    #[value(alias = "unpin")]
    Release,
}

/// The versions in the status of a cluster.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Versions {
    active_kontiki_version: u32,
    active_version: u32,
    servers: Vec<Server>,
    version_held: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    address: String,
    kontiki_version: u32,
    name: String,
    /// 0 until the server has announced it.
    version: u32,
}

/// Prints the versions of the cluster. If requested, first pins (holds) or releases the active
/// version, which is a membership change. A pinned version keeps a rollback possible.
pub(crate) async fn run(options: &Options) -> Result<(), Box<dyn Error>> {
    let connection = &options.connection;
    let new_membership = match options.action {
        Some(action) => Some(change(connection, action).await?),
        None => None,
    };

    let mut status: Value = connection.get("/v1/kontiki/status").await?;
    match new_membership {
        // A follower stores the change later than the leader confirms it, so its status may not
        // show the change yet.
        Some(membership) if membership["Index"].as_u64() > status["Index"].as_u64() => {
            status["VersionHeld"] = (options.action == Some(Action::Hold)).into();
        }
        None if status["Ready"] == false => {
            let reason = status["Health"].as_str().unwrap_or_default();
            eprintln!("This may be outdated, because the server is not ready: {reason}");
        }
        _ => {}
    }

    if options.format.json {
        output::print_json(&status);
        return Ok(());
    }
    print_versions(Versions::deserialize(&status)?);
    Ok(())
}

fn print_versions(mut versions: Versions) {
    let kontiki = version_text(versions.active_kontiki_version);
    println!("Active version: application {}, kontiki {kontiki}", versions.active_version);
    println!("State: {}", versions.state());
    println!("\"kontiki\" is the data version. Servers with SQLite announce a higher one.");
    println!();

    versions.servers.sort_by_key(|server| (server.name.clone(), server.address.clone()));
    let mut rows = vec![["Name", "Address", "Application", "kontiki"].map(str::to_owned)];
    for Server { address, kontiki_version, name, version } in versions.servers {
        rows.push([name, address, version_text(version), version_text(kontiki_version)]);
    }
    print_table(&rows);
}

/// Returns the membership after the change.
async fn change(connection: &Connection, action: Action) -> Result<Value, Box<dyn Error>> {
    let change = json!({ "Change": { "HoldVersion": action == Action::Hold } });
    let response =
        connection.send(Method::POST, "/v1/kontiki/membership", change.to_string().into()).await?;
    let body = response.into_body().collect(MAX_BYTES).await?;
    Ok(serde_json::from_slice(&body)?)
}

impl Versions {
    fn state(&self) -> &'static str {
        let has_newer_application = |server: &Server| server.version > self.active_version.max(1);
        let has_newer_kontiki =
            |server: &Server| server.kontiki_version > self.active_kontiki_version;
        let is_upgraded = self.servers.iter().all(has_newer_application)
            || self.servers.iter().all(has_newer_kontiki);

        if is_upgraded && !self.version_held && !self.servers.is_empty() {
            return "all servers support a newer version, which is about to become active";
        }
        self.note().unwrap_or("all servers support the active version")
    }

    /// Describes an upgrade that is in progress.
    pub(crate) fn note(&self) -> Option<&'static str> {
        let has_newer_application =
            self.servers.iter().any(|server| server.version > self.active_version.max(1));
        let announced = self.servers.iter().map(|server| server.kontiki_version);
        let announced: Vec<u32> = announced.filter(|version| *version > 0).collect();
        let has_mixed_kontiki = announced.iter().any(|version| *version != announced[0]);

        if self.version_held {
            Some("the active version is pinned, and rises after `kontiki versions release`")
        } else if has_newer_application || has_mixed_kontiki {
            Some("the active version rises when all servers support a newer one")
        } else {
            None
        }
    }
}

fn version_text(version: u32) -> String {
    match version {
        0 => "unknown".to_owned(),
        version => version.to_string(),
    }
}

const MAX_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state of a cluster with data version 5, whose servers support these versions.
    fn state(supported: [u32; 2], version_held: bool) -> &'static str {
        let server = |kontiki_version| Server {
            address: String::new(),
            kontiki_version,
            name: String::new(),
            version: 1,
        };
        let servers = supported.map(server).into();
        Versions { active_kontiki_version: 5, active_version: 1, servers, version_held }.state()
    }

    #[test]
    fn state_follows_an_upgrade() {
        assert_eq!(state([5, 5], false), "all servers support the active version");
        assert!(state([5, 10], false).contains("rises when all servers support a newer one"));
        assert!(state([10, 10], true).contains("is pinned"));
        assert!(state([10, 10], false).contains("about to become active"));
    }
}
