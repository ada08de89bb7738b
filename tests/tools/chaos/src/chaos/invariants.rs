//! Checks the invariants after the last fault.

use std::fs;

use kontiki_sim::history::History;
use kontiki_sim::linearizable::{self, Budget, CheckResult};

use super::Failure;
use super::cluster::Cluster;
use super::workload::Recorder;
use crate::{stores, wall};

/// Checks the cluster and stops it. Returns a description of the proof that the history is
/// linearizable.
pub(crate) fn check(cluster: &mut Cluster, recorder: &Recorder) -> Result<String, Failure> {
    cluster.wait_until_all_respond()?;
    // Every server learns the latest commit index before the stores are compared.
    read_everything(cluster, recorder)?;
    wall::pause(500);
    cluster.check_alive()?;
    for server in &mut cluster.servers {
        server.kill();
    }
    check_for_panics(cluster)?;
    let history = recorder.history();
    if cluster.groups > 0 {
        // The logs of different groups have no common order.
        return search(&history, "");
    }
    stores::compare(&cluster.servers).map_err(Failure::Violation)?;
    let Err(reason) = linearizable::check_log_order(&history) else {
        return Ok("the order of the log explains every response".to_owned());
    };
    search(&history, &format!("; the order of the log is not sufficient: {reason}"))
}

/// Searches for a valid order of the operations. `reason` is added to the result.
pub(super) fn search(history: &History, reason: &str) -> Result<String, Failure> {
    match linearizable::check(history, Budget::default()) {
        CheckResult::Linearizable => Ok(format!("by search{reason}")),
        CheckResult::NotLinearizable(found) => {
            Err(Failure::Violation(format!("the history is not linearizable: {found}{reason}")))
        }
        CheckResult::Unknown(undecided) => Err(Failure::Harness(format!("{undecided}{reason}"))),
    }
}

/// Reads every key through every server. All acknowledged writes must be present. The reads are
/// part of the history, which is checked afterwards.
fn read_everything(cluster: &Cluster, recorder: &Recorder) -> Result<(), Failure> {
    let servers = cluster.addresses();
    for key in recorder.keys() {
        for (number, server) in cluster.servers.iter().enumerate() {
            if recorder.read(&servers, number, key).is_none() {
                let what = format!("all faults have ended, but {} cannot read k{key}", server.name);
                return Err(Failure::Violation(what));
            }
        }
    }
    Ok(())
}

fn check_for_panics(cluster: &Cluster) -> Result<(), Failure> {
    for server in &cluster.servers {
        let output = server.output.as_ref().and_then(|path| fs::read_to_string(path).ok());
        let output = output.unwrap_or_default();
        if let Some(line) = output.lines().find(|line| line.contains("panicked at")) {
            return Err(Failure::Violation(format!("{}: {line}", server.name)));
        }
    }
    Ok(())
}
