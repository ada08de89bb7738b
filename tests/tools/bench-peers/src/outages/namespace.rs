//! Runs a situation that drops packets in a network namespace of its own. Needs Linux and nftables.

use std::process::{Command, Stdio};

use kontiki::BoxError;

use super::cluster::System;
use super::run::{self, Run};
use super::{SITUATIONS, Situation};
use crate::threads;

/// Starts this program again for one run, and returns its figures.
pub(super) fn run(system: &System, situation: &Situation) -> Result<Run, BoxError> {
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net"]).arg(std::env::current_exe()?);
    command.args([ARGUMENT, situation.name]).stderr(Stdio::inherit());
    if let System::Etcd(program) = system {
        command.arg(program);
    }

    let output = command.output()?;
    if !output.status.success() {
        return Err(format!("the namespace has ended with {}", output.status).into());
    }

    // The names of figures are static.
    let figures = serde_json::from_slice(output.stdout.leak())?;
    Ok(Run { figures, writes: Vec::new() })
}

/// Executes the command line after [`ARGUMENT`], inside of the namespace.
pub(crate) fn main(words: &[String]) -> Result<(), BoxError> {
    let name = words.first().ok_or("a situation is required")?;
    let situation =
        SITUATIONS.iter().find(|known| known.name == name).ok_or("unknown situation")?;
    let system = words.get(1).map_or(System::Kontiki, |program| System::Etcd(program.into()));

    execute("ip", &["link", "set", "lo", "up"])?;
    let run = threads::for_clients().block_on(run::run(&system, situation))?;
    println!("{}", serde_json::to_string(&run.figures)?);
    Ok(())
}

/// Drops the packets to the port of `address` that match `filter`.
pub(super) fn drop_packets(address: &str, filter: &str) -> Result<(), BoxError> {
    let (_, port) = address.rsplit_once(':').ok_or("the address has no port")?;
    let rule = format!("type filter hook input priority 0; tcp dport {port} {filter} drop;");
    execute("nft", &[&format!("table ip outages {{ chain input {{ {rule} }}; }}")])
}

fn execute(program: &str, arguments: &[&str]) -> Result<(), BoxError> {
    let status = Command::new(program).args(arguments).status()?;
    if status.success() { Ok(()) } else { Err(format!("{program} has ended with {status}").into()) }
}

pub(crate) const ARGUMENT: &str = "outage-namespace";
