//! Options that need the responses of a real server.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki::host::{Host, Kind};
use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki_transport_tcp::Tcp;
use serde_json::Value;

use super::{command, run};
use crate::with_runtime;

/// Runs a test with the `--address` option for a new host.
fn with_host(test: fn(&str)) {
    with_runtime(async |runtime| {
        let builder = Host::builder(runtime.clone()).in_memory().single_server();
        let builder = builder.transport(Tcp::listen("127.0.0.1:0"));
        let host = builder.kind(Kind::new("empty", |_| ())).start().await.unwrap();
        host.ready(Duration::from_secs(30)).await.unwrap();

        let api = OperatorApi::for_host(host, Arc::new(AllowAll::new()), ApiConfig::default());
        let runtime = Arc::new(runtime.clone());
        let config = ServerConfig::default();
        let server = Server::bind(runtime.clone(), runtime, "127.0.0.1:0", Arc::new(api), config);
        let server = server.await.unwrap();

        let address = format!("--address=http://{}", server.local_address());
        smol::unblock(move || test(&address)).await;
    });
}

#[test]
fn each_autopilot_option_changes_only_its_setting() {
    with_host(|address| {
        let autopilot = |arguments: &str| {
            run(Path::new("."), &format!("operator autopilot {arguments} {address}")).unwrap()
        };

        for (option, expected) in [
            ("--min-quorum=3", "MinQuorum = 3"),
            ("--cleanup-dead-servers=true", "CleanupDeadServers = true"),
            ("--cleanup-dead-servers=false", "CleanupDeadServers = false"),
            ("--dead-server-timeout=45s", "DeadServerTimeout = 45s"),
            ("--last-contact-threshold=700ms", "LastContactThreshold = 700ms"),
            ("--max-trailing-logs=77", "MaxTrailingLogs = 77"),
            ("--server-stabilization-time=7s", "ServerStabilizationTime = 7s"),
            ("--enable-redundancy-zones=true", "EnableRedundancyZones = true"),
            ("--disable-upgrade-migration=true", "DisableUpgradeMigration = true"),
            ("--enable-custom-upgrades=true", "EnableCustomUpgrades = true"),
        ] {
            let before = autopilot("get-config");
            autopilot(&format!("set-config {option}"));
            let after = autopilot("get-config");

            let changed = Vec::from_iter(after.lines().filter(|line| !before.contains(line)));
            assert_eq!(changed, [expected]);
        }
    });
}

#[test]
fn output_is_json_only_on_request() {
    with_host(|address| {
        // `may-stop` prints its JSON although it fails for a single server.
        let prints_json = |arguments: &str| {
            let output = command(Path::new("."), arguments).arg(address).output().unwrap();
            serde_json::from_slice::<Value>(&output.stdout).is_ok()
        };

        for name in ["groups", "may-stop", "versions"] {
            assert!(!prints_json(name), "{name}");
            assert!(prints_json(&format!("{name} --json")), "{name}");
        }
    });
}
