//! The unit for systemd, with its file of settings.

use crate::cluster::{self, Server};
use crate::machine::Machine;
use crate::process::{Request, SECRET, TOKEN};
use crate::{deployed, with_timeout};

#[test]
fn unit_runs_a_cluster() {
    let machines = Machine::network(["db-1", "db-2", "db-3"]);
    with_timeout(cluster::check(&machines.iter().map(install).collect::<Vec<_>>()));
}

#[test]
fn unit_waits_for_the_shutdown() {
    assert!(value("TimeoutStopSec").parse::<u64>().unwrap() > cluster::shutdown_seconds());
}

#[test]
fn unit_raises_the_limit_on_descriptors() {
    assert!(value("LimitNOFILE").parse::<u64>().unwrap() > 1024);
}

/// Does what the guide tells the operator to do, and then what systemd does.
fn install(machine: &Machine) -> Server {
    machine.write_settings("/etc/flags/flags.toml", &deployed("flags.toml"));
    machine.write("/etc/flags/operator-token", format!("{TOKEN}\n"));
    machine.write("/etc/flags/secret", format!("{SECRET}\n"));

    for credential in values("LoadCredential") {
        let (name, path) = credential.split_once(':').unwrap();
        machine.write(&format!("{CREDENTIALS}/{name}"), std::fs::read(machine.path(path)).unwrap());
    }
    let volume = machine.path(&format!("/var/lib/{}", value("StateDirectory")));
    std::fs::create_dir_all(&volume).unwrap();
    let command = value("ExecStart").replace("%H", &machine.host);
    let command = command.replace("${CREDENTIALS_DIRECTORY}", CREDENTIALS);
    let words: Vec<&str> = command.split_whitespace().collect();
    assert_eq!(words[0], "/usr/local/bin/flags");
    let environment = values("Environment").join(" ");
    let variables = environment.split_whitespace().map(|pair| pair.split_once('=').unwrap());
    // systemd has no probes. These are the ones for a load balancer.
    let http = machine.address(8080);
    Server {
        launch: machine.launch(&words[1..], &variables.collect::<Vec<_>>()),
        peer: machine.address(4647),
        live: vec![Request::new(&http, "/live")],
        ready: Request::new(&http, "/ready"),
        http,
        volume,
    }
}

/// Returns all values of a key in the section `Service`.
fn values(key: &str) -> Vec<String> {
    let unit = deployed("flags.service").replace("\\\n", " ");
    let section = unit.lines().skip_while(|line| *line != "[Service]").skip(1);
    let pairs = section.take_while(|line| !line.starts_with('[')).filter_map(|l| l.split_once('='));
    pairs.filter(|(name, _)| *name == key).map(|(_, value)| value.to_owned()).collect()
}

fn value(key: &str) -> String {
    let [value] = values(key).try_into().unwrap_or_else(|all| panic!("{key} is {all:?}"));
    value
}

const CREDENTIALS: &str = "/run/credentials/flags.service";
