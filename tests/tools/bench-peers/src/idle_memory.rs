//! The memory of an idle node with files and TCP, in its own process.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use kontiki::runtime::Smol;

use crate::goals::{Goal, Limit};
use crate::links::Link;
use crate::requests::stateless;
use crate::{durable, process};

/// Returns `None` if the system does not report the memory of a process.
pub(crate) fn measure() -> Option<Goal> {
    let program = std::env::current_exe().ok()?;
    let output = Command::new(program).arg(ARGUMENT).output().ok()?;
    let measured = String::from_utf8(output.stdout).ok()?.trim().parse().ok()?;
    let name = "idle node with files and TCP: MiB of memory";
    Some(Goal::on_smol(name, measured, Limit::AtMost(15.0)))
}

/// Starts a node, and prints the memory of this process after a second.
pub(crate) fn run() {
    smol::block_on(async {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let runtime = Arc::new(Smol::new());
        let cluster = durable::cluster(
            &runtime,
            directory.path(),
            Link::Tcp,
            1,
            kontiki::Config::default(),
            stateless,
        );
        let (_node, _) = cluster.await;
        smol::Timer::after(Duration::from_secs(1)).await;
        if let Some(kib) = process::memory_kib("self") {
            println!("{}", kib / 1024.0);
        }
    });
}

/// The command-line argument that starts [`run`].
pub(crate) const ARGUMENT: &str = "idle-node";
