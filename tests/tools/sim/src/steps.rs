//! A systematic search. Short scenarios begin one operation each, and are repeated with each of its
//! messages and file operations disturbed in every way. Random seeds rarely meet such moments.
//!
//! In each scenario, the first leader leads again after the disturbance, and must then be able to
//! do everything. State of its first term that it kept by mistake would prevent this.

use crate::kinds::Kind;
use crate::options::{DiskKind, Options};
use crate::plan::{Effect, Fault, Plan, Target, Timed};
use crate::sessions::SessionOptions;
use crate::shrink::Case;

/// A run of the search.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Step {
    /// The operation and its disturbance.
    pub name: String,
    /// The run.
    pub case: Case,
}

/// Returns the runs that disturb the first `messages` messages, and half as many file operations,
/// of each operation.
#[must_use]
pub fn steps(seed: u64, messages: u64) -> Vec<Step> {
    let mut steps = Vec::new();
    for count in 1..=messages {
        for scenario in SCENARIOS {
            for effect in Effect::ALL {
                let disturbance = Fault::AtMessage { count, effect, ms: 4 * ELECTION_MS };
                steps.push(scenario.step(seed, count, DiskKind::Objects, disturbance));
            }
            for server in [1, 2] {
                let disturbance = Fault::CrashAtFileOperation { server, count, down_ms: 20 };
                if count <= messages / 2 {
                    steps.push(scenario.step(seed, count, DiskKind::Bytes, disturbance));
                }
            }
        }
    }
    steps
}

/// An operation that is disturbed.
#[derive(Clone, Copy)]
struct Scenario {
    name: &'static str,
    /// The operation. Server 1 leads, server 3 has just returned, and server 4 is not a member.
    operation: fn() -> Vec<Fault>,
}

impl Scenario {
    /// Returns the run in which the `count`th message or file operation is disturbed.
    fn step(self, seed: u64, count: u64, disk: DiskKind, disturbance: Fault) -> Step {
        let name = format!("{}, {disturbance:?}", self.name);
        let plan = self.plan(count, disturbance);

        // The plan is fixed, so these kinds only declare what may occur in the run.
        let mut kinds = vec![Kind::Membership, Kind::Restore, Kind::Transfer];
        if self.name == "upgrade" {
            kinds.push(Kind::Upgrade);
        }

        let options = Options {
            seed,
            spares: 1,
            clients: 3,
            keys: 2,
            think_ms: 20,
            // The length of the phase in which faults occur.
            faults_ms: 3_300,
            disk,
            tick_ms: ELECTION_MS / 10,
            // Take a snapshot every 10 entries, and keep only 2 entries after a compaction.
            snapshot_after: 10,
            trailing: 2,
            fast_elections: true,
            // Half of the runs have each of these features.
            batches: count % 4 < 2,
            lease_reads: count.is_multiple_of(2),
            compare_states: count.is_multiple_of(2),
            sessions: (count % 2 == 1).then_some(SESSIONS),
            kinds: kinds.into_iter().collect(),
            ..Options::default()
        };
        Step { name, case: Case { options, plan } }
    }

    /// Returns the schedule of a run: server 1 leads, the operation of the scenario is disturbed,
    /// and server 1 leads again. This exposes state that it has wrongly kept from its first term.
    fn plan(self, count: u64, disturbance: Fault) -> Plan {
        const FIRST_SERVER_LEADS: Fault = Fault::Transfer { via: 1, to: 1 };

        // Server 3 returns just before the operation begins.
        let mut faults = vec![
            Timed { at_ms: 0, fault: FIRST_SERVER_LEADS },
            Timed { at_ms: 300, fault: crash(3, 190) },
            Timed { at_ms: 500, fault: disturbance },
        ];
        for fault in (self.operation)() {
            faults.push(Timed { at_ms: 500, fault });
        }
        for at_ms in [2_000, 2_500] {
            faults.push(Timed { at_ms, fault: FIRST_SERVER_LEADS });
        }

        // A second operation tests that the leader still works. It could also overwrite the stale
        // state, so a third of the runs has none.
        let later_operation = match count % 3 {
            0 => None,
            1 => Some(Fault::Restore { from: 2, to: 1, after_ms: 0 }),
            _ => Some(Fault::SetTarget { voters: vec![1, 2, 3] }),
        };
        if let Some(fault) = later_operation {
            faults.push(Timed { at_ms: 3_000, fault });
        }
        Plan { faults }
    }
}

fn crash(server: u64, down_ms: u64) -> Fault {
    Fault::Crash { target: Target::Server(server), down_ms }
}

const SCENARIOS: [Scenario; 9] = [
    Scenario { name: "commands", operation: Vec::new },
    Scenario { name: "transfer", operation: || vec![Fault::Transfer { via: 2, to: 2 }] },
    Scenario {
        name: "restoration",
        operation: || vec![Fault::Restore { from: 1, to: 1, after_ms: 0 }],
    },
    Scenario { name: "addition", operation: || vec![Fault::Add { server: 4 }] },
    Scenario { name: "removal of the leader", operation: || vec![Fault::Remove { server: 1 }] },
    Scenario { name: "replacement", operation: || vec![Fault::Replace { old: 3, by: 4 }] },
    Scenario { name: "target", operation: || vec![Fault::SetTarget { voters: vec![1, 2, 4] }] },
    Scenario {
        name: "shutdown",
        operation: || vec![Fault::Restart { target: Target::Leader, down_ms: 100 }],
    },
    Scenario {
        name: "upgrade",
        operation: || (1..=3).map(|server| Fault::Upgrade { server, release: 2 }).collect(),
    },
];
const ELECTION_MS: u64 = 200;
const SESSIONS: SessionOptions =
    SessionOptions { timeout_ms: 1_500, max_sessions: 20, max_response_bytes: 500 };
