//! The performance goals, and whether the measurements meet them.

use self::Limit::{AtLeast, AtMost, NoGoal};
use crate::rows::{Quantity, Rows, Spread};
use crate::{durable, groups, in_memory, network};

/// A row of the table of goals.
pub(crate) struct Goal {
    pub(crate) name: String,
    /// The measured values with their limits, on smol and on tokio. There are several values if the
    /// row is about several numbers of clients.
    pub(crate) values: [Vec<(Spread, Limit)>; 2],
}

/// The goal for a value, unless the value is only information.
#[derive(Clone, Copy)]
pub(crate) enum Limit {
    AtLeast(f64),
    AtMost(f64),
    NoGoal,
}

/// A goal for the ratio between kontiki and another system in the same rounds.
struct Comparison {
    name: &'static str,
    quantity: Quantity,
    /// kontiki on smol and on tokio.
    systems: [&'static str; 2],
    /// The systems with which they are compared.
    others: [&'static str; 2],
    bytes: usize,
    /// The limits on smol and on tokio for some numbers of clients.
    limits: [&'static [(usize, Limit)]; 2],
}

/// Prints the goals for which measurements exist.
pub(crate) fn print(rows: &Rows, others: Vec<Goal>) {
    let comparisons = COMPARISONS.into_iter().map(|comparison| comparison.goal(rows));
    let goals =
        comparisons.chain([connections(rows), secret(rows), grpc(rows), reads(rows)]).chain(others);
    let lines: Vec<String> = goals.filter_map(|goal| goal.line()).collect();
    if !lines.is_empty() {
        println!("\n| measurement | goal | smol | tokio |\n|---|---|---|---|");
        println!("{}", lines.join("\n"));
    }
}

fn connections(rows: &Rows) -> Goal {
    let [tcp, _] = durable::KONTIKI;
    let ratio = |system| rows.ratio([system, tcp], 256, durable::COMMAND_BYTES, |run| run.cpu_us);
    Goal {
        name: "durable, 256 clients: CPU time with a secret / TLS / QUIC / HTTP ÷ TCP".to_owned(),
        values: [durable::LINKS.map(|(system, _)| (ratio(system), NoGoal)).to_vec(), Vec::new()],
    }
}

fn secret(rows: &Rows) -> Goal {
    let systems = [durable::SECRET, durable::KONTIKI[0]];
    let ratio = rows.ratio(systems, 256, durable::COMMAND_BYTES, |run| run.rate);
    Goal {
        name: "durable, 256 clients: throughput with a secret ÷ TCP".to_owned(),
        values: [vec![(ratio, AtLeast(0.9))], Vec::new()],
    }
}

fn grpc(rows: &Rows) -> Goal {
    let systems = [durable::GRPC, durable::KONTIKI[1]];
    let ratio = |clients| rows.ratio(systems, clients, durable::COMMAND_BYTES, |run| run.cpu_us);
    Goal {
        name: "durable, 1 / 64 / 256 / 1,024 clients: CPU time with gRPC ÷ TCP".to_owned(),
        values: [
            Vec::new(),
            durable::CLIENTS.map(|clients| (ratio(clients), AtMost(1.5))).to_vec(),
        ],
    }
}

fn reads(rows: &Rows) -> Goal {
    let millions = |system| rows.spread(system, 64, durable::COMMAND_BYTES, |run| run.rate / 1e6);
    Goal {
        name: "linearizable reads, 64 clients: million reads/s".to_owned(),
        values: durable::READS.map(|system| vec![(millions(system), AtLeast(1.0))]),
    }
}

impl Comparison {
    fn goal(&self, rows: &Rows) -> Goal {
        let values = [0, 1].map(|at| {
            let systems = [self.systems[at], self.others[at]];
            let ratio = |clients| rows.ratio(systems, clients, self.bytes, self.quantity);
            self.limits[at].iter().map(|&(clients, limit)| (ratio(clients), limit)).collect()
        });
        Goal { name: self.name.to_owned(), values }
    }
}

impl Goal {
    pub(crate) fn on_smol(name: &str, measured: f64, limit: Limit) -> Self {
        Self { name: name.to_owned(), values: [vec![(Spread::of([measured]), limit)], Vec::new()] }
    }

    /// Formats the row, unless nothing was measured.
    fn line(&self) -> Option<String> {
        if self.values.iter().flatten().all(|(measured, _)| measured.median.is_nan()) {
            return None;
        }
        let [smol, tokio] = &self.values;
        let goal = match [limits(smol), limits(tokio)] {
            [smol, tokio] if tokio.is_empty() || smol == tokio => smol,
            [smol, tokio] if smol.is_empty() => tokio,
            [smol, tokio] => format!("{smol} on smol, {tokio} on tokio"),
        };
        Some(format!("| {} | {goal} | {} | {} |", self.name, cell(smol), cell(tokio)))
    }
}

/// Formats the limits of some values, for example `≥ 10 / 10 / 8`. Equal limits appear once.
fn limits(values: &[(Spread, Limit)]) -> String {
    let (mut relation, mut numbers) = ("", Vec::new());
    for (_, limit) in values {
        let (sign, number) = match limit {
            AtLeast(number) => ("≥ ", number),
            AtMost(number) => ("≤ ", number),
            NoGoal => return "–".to_owned(),
        };
        relation = sign;
        numbers.push(number.to_string());
    }
    if numbers.iter().all(|number| *number == numbers[0]) {
        numbers.truncate(1);
    }
    relation.to_owned() + &numbers.join(" / ")
}

fn cell(values: &[(Spread, Limit)]) -> String {
    let numbers: Vec<String> = values.iter().map(|(measured, _)| measured.format()).collect();
    let is_missed = values.iter().any(|(measured, limit)| match limit {
        AtLeast(limit) => measured.median < *limit,
        AtMost(limit) => measured.median > *limit,
        NoGoal => false,
    });
    numbers.join(" / ") + if is_missed { ", **miss**" } else { "" }
}

/// `failover.rs`, `idle_memory.rs`, `groups/idle.rs` and `build_cost.rs` contain the other goals.
const COMPARISONS: [Comparison; 13] = [
    Comparison {
        name: "in memory, 1 client: throughput ÷ openraft",
        quantity: |run| run.rate,
        systems: in_memory::KONTIKI,
        others: [in_memory::OPENRAFT; 2],
        bytes: 0,
        limits: [&[(1, AtLeast(2.0))]; 2],
    },
    Comparison {
        name: "in memory, 64 / 256 / 1,024 / 4,096 clients: throughput ÷ openraft",
        quantity: |run| run.rate,
        systems: in_memory::KONTIKI,
        others: [in_memory::OPENRAFT; 2],
        bytes: 0,
        limits: [
            &[
                (64, AtLeast(2.5)),
                (256, AtLeast(2.5)),
                (1_024, AtLeast(2.5)),
                (4_096, AtLeast(2.5)),
            ],
            &[
                (64, AtLeast(2.0)),
                (256, AtLeast(2.0)),
                (1_024, AtLeast(2.0)),
                (4_096, AtLeast(2.0)),
            ],
        ],
    },
    Comparison {
        name: "in memory, 256 clients: CPU time ÷ bare engine",
        quantity: |run| run.cpu_us,
        systems: in_memory::KONTIKI,
        others: [in_memory::ENGINE; 2],
        bytes: 0,
        limits: [&[(256, AtMost(2.0))], &[(256, AtMost(3.0))]],
    },
    Comparison {
        name: "durable, 64 / 256 / 1,024 clients: throughput ÷ hashicorp/raft",
        quantity: |run| run.rate,
        systems: durable::KONTIKI,
        others: [durable::HASHICORP; 2],
        bytes: durable::COMMAND_BYTES,
        limits: [&[(64, AtLeast(10.0)), (256, AtLeast(10.0)), (1_024, AtLeast(8.0))]; 2],
    },
    Comparison {
        name: "durable, 64 / 256 clients over the network: throughput ÷ etcd",
        quantity: |run| run.rate,
        systems: [network::KONTIKI; 2],
        others: [network::ETCD; 2],
        bytes: durable::COMMAND_BYTES,
        limits: [&[], &[(64, AtLeast(5.0)), (256, AtLeast(5.0))]],
    },
    Comparison {
        name: "durable, 1 client: median latency ÷ disk and network alone",
        quantity: |run| run.p50_us,
        systems: durable::KONTIKI,
        others: [durable::DISK; 2],
        bytes: durable::COMMAND_BYTES,
        limits: [&[(1, AtMost(1.4))]; 2],
    },
    Comparison {
        name: "durable, 64 clients, commands of 64 KiB after 1 GiB: MB/s ÷ disk alone",
        quantity: |run| run.rate,
        systems: durable::KONTIKI,
        others: [durable::DISK_ALONE; 2],
        bytes: durable::LARGE_COMMAND_BYTES,
        limits: [&[(64, AtLeast(0.85))]; 2],
    },
    Comparison {
        name: "typed state, 256 clients, in memory: CPU time ÷ the same by hand",
        quantity: |run| run.cpu_us,
        systems: in_memory::TYPED,
        others: in_memory::BY_HAND,
        bytes: durable::COMMAND_BYTES,
        limits: [&[(256, AtMost(1.3))]; 2],
    },
    Comparison {
        name: "the typed state with 10,000 waiting callers: CPU time ÷ without them",
        quantity: |run| run.cpu_us,
        systems: in_memory::WATCHED,
        others: in_memory::TYPED,
        bytes: durable::COMMAND_BYTES,
        limits: [&[(256, NoGoal)]; 2],
    },
    Comparison {
        name: "typed state, 256 clients, durable: CPU time ÷ the same without types",
        quantity: |run| run.cpu_us,
        systems: durable::TYPED,
        others: durable::KONTIKI,
        bytes: durable::COMMAND_BYTES,
        limits: [&[(256, AtMost(1.3))]; 2],
    },
    Comparison {
        name: "writes to 64 groups, 256 clients: throughput ÷ dragonboat",
        quantity: |run| run.rate,
        systems: [groups::MANY, groups::MANY_ON_TOKIO],
        others: [groups::DRAGONBOAT; 2],
        bytes: durable::COMMAND_BYTES,
        limits: [&[(groups::CLIENTS, AtLeast(5.0))]; 2],
    },
    Comparison {
        name: "writes to 64 groups, 4,096 clients: CPU time ÷ one group",
        quantity: |run| run.cpu_us,
        systems: [groups::MANY; 2],
        others: [groups::ONE; 2],
        bytes: durable::COMMAND_BYTES,
        limits: [&[(groups::MANY_CLIENTS, AtMost(3.0))], &[]],
    },
    Comparison {
        name: "writes to 64 groups, 256 clients: disk syncs per second ÷ one group",
        // The number of syncs is the same multiple of this value in both systems.
        quantity: |run| run.rate / run.commands_per_write,
        systems: [groups::MANY; 2],
        others: [groups::ONE; 2],
        bytes: durable::COMMAND_BYTES,
        limits: [&[(groups::CLIENTS, AtMost(1.5))], &[]],
    },
];
