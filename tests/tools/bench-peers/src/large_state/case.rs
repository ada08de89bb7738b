//! The workloads, and their names.

use std::fmt;

/// One workload for one system.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Case {
    pub(super) load: Load,
    pub(super) system: System,
    pub(super) state: StateKind,
    pub(super) keys: u64,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Load {
    /// Each of 64 clients waits for its response before it sends the next command.
    ClosedLoop,
    /// The same, without `exactly_once`.
    ClosedLoopAtMostOnce,
    /// Commands start at a fixed rate, and their latency counts from the planned start.
    OpenLoop,
    /// A server joins, and another one restarts, with the longest log of a closed loop.
    Restart,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum System {
    Hashicorp,
    Smol,
    Tokio,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum StateKind {
    /// A `BTreeMap`, or a map of Go.
    Copied,
    Persistent,
}

impl Case {
    /// Returns all workloads, in the order in which they take turns.
    pub(super) fn all() -> Vec<Self> {
        let mut all = Vec::new();
        let mut add = |load, state, keys, has_peer| {
            for system in [System::Tokio, System::Hashicorp, System::Smol] {
                if has_peer || system != System::Hashicorp {
                    all.push(Self { load, system, state, keys });
                }
            }
        };
        for keys in [1_000, 100_000, MILLION, 5 * MILLION] {
            add(Load::OpenLoop, StateKind::Copied, keys, keys == MILLION);
        }
        add(Load::OpenLoop, StateKind::Persistent, MILLION, false);
        add(Load::ClosedLoop, StateKind::Copied, 1_000, false);
        add(Load::ClosedLoopAtMostOnce, StateKind::Copied, 1_000, false);
        add(Load::ClosedLoop, StateKind::Copied, MILLION, true);
        add(Load::ClosedLoop, StateKind::Persistent, MILLION, false);
        for keys in [MILLION, 5 * MILLION] {
            add(Load::Restart, StateKind::Copied, keys, false);
        }
        all
    }

    /// Returns the number of snapshots that each server must take during a run.
    pub(super) fn snapshots(&self) -> u64 {
        if self.keys > MILLION || self.load == Load::Restart { 1 } else { 2 }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let load = match self.load {
            Load::ClosedLoop => "closed loop",
            Load::ClosedLoopAtMostOnce => "closed loop without exactly_once",
            Load::OpenLoop => "open loop",
            Load::Restart => "restart",
        };
        let system = match (self.system, self.state) {
            (System::Hashicorp, _) => "hashicorp/raft",
            (System::Smol, StateKind::Copied) => "BTreeMap on smol",
            (System::Smol, StateKind::Persistent) => "persistent map on smol",
            (System::Tokio, StateKind::Copied) => "BTreeMap on tokio",
            (System::Tokio, StateKind::Persistent) => "persistent map on tokio",
        };
        write!(f, "{load}, {} keys, {system}", self.keys)
    }
}

pub(super) const MILLION: u64 = 1_000_000;
pub(super) const CLIENTS: usize = 64;
