//! What clients notice when a server fails, for kontiki and etcd in turns.
//!
//! Each run has a new cluster of real processes with default settings (`cluster.rs`, `server.rs`).
//! Its clients use HTTP, do not retry, and write to the servers that stay healthy (`run.rs`).

use std::collections::BTreeMap;

mod chart;
mod cluster;
mod delay;
pub(crate) mod namespace;
mod run;
pub(crate) mod server;

use self::cluster::System;
use self::run::{FAILED, GAP, READ, SLOWEST};
use crate::goals::{Goal, Limit};
use crate::links::Link;
use crate::rows::Spread;
use crate::{Options, go, threads};

#[derive(Clone, Copy)]
struct Situation {
    name: &'static str,
    fault: Fault,
    hits_leader: bool,
    servers: usize,
    /// The number of groups of each host, or 0 for plain nodes.
    groups: u64,
    link: Link,
    /// The clients that write without a pause, in addition to the 100 writes per second.
    busy_clients: usize,
    /// The seconds before the fault. After 60, unused connections are closed.
    age: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    /// The process ends, and its address responds to no new connection.
    ContainerEnds,
    Crash,
    /// No failure, but a round trip of 20 ms between the servers.
    Distance,
    Freeze,
    RestartOfAll,
    Shutdown,
    /// Each fsync takes 200 ms. Needs strace.
    SlowDisk,
    /// The process freezes, and its port receives no packets.
    Vanish,
}

/// The values of all rounds by situation, figure, and whether they are those of etcd.
#[derive(Default)]
struct Results(BTreeMap<(&'static str, &'static str, bool), Vec<f64>>);

/// Measures and prints the selected situations, and returns their goals.
pub(crate) fn measure(options: &Options) -> Vec<Goal> {
    let (runtime, mut results) = (threads::for_clients(), Results::default());
    let selected =
        SITUATIONS.iter().filter(|it| options.selects_name(&format!("outage, {}", it.name)));
    for situation in selected {
        eprintln!("outage, {}", situation.name);
        let systems = systems(situation);
        for system in (0..options.rounds).flat_map(|_| &systems) {
            let run = match situation.fault {
                Fault::ContainerEnds | Fault::Vanish => namespace::run(system, situation),
                _ => runtime.block_on(run::run(system, situation)),
            };
            match run {
                Ok(run) => run.figures.into_iter().for_each(|(figure, value)| {
                    let key = (situation.name, figure, matches!(system, System::Etcd(_)));
                    results.0.entry(key).or_default().push(value);
                }),
                Err(error) => println!("outage, {}: a run has failed: {error}", situation.name),
            }
        }
    }
    results.print();
    results.goals()
}

/// Draws the latency around the crash of a leader.
pub(crate) fn draw_chart() {
    let runtime = threads::for_clients();
    let runs = systems(&CRASH).into_iter().map(|system| {
        let run = runtime.block_on(run::run(&system, &CRASH)).expect("the cluster runs");
        (if matches!(system, System::Kontiki) { "kontiki" } else { "etcd" }, run.writes)
    });
    chart::draw(&runs.collect::<Vec<_>>()).expect("the chart can be written");
}

fn systems(situation: &Situation) -> Vec<System> {
    let is_comparable = situation.groups == 0 && matches!(situation.link, Link::Tcp);
    let etcd = is_comparable.then(|| go::build("etcd")).flatten().map(System::Etcd);
    [System::Kontiki].into_iter().chain(etcd).collect()
}

impl Results {
    fn print(&self) {
        if !self.0.is_empty() {
            println!("\n| situation | figure | kontiki | etcd |\n|---|---|---|---|");
        }
        for &(name, figure, _) in self.0.keys().filter(|(.., is_etcd)| !is_etcd) {
            let [kontiki, etcd] = [false, true].map(|is_etcd| {
                let values = self.0.get(&(name, figure, is_etcd));
                values.map_or_else(|| "–".to_owned(), |all| Spread::of(all.clone()).format())
            });
            println!("| {name} | {figure} | {kontiki} | {etcd} |");
        }
    }

    fn goals(&self) -> Vec<Goal> {
        let values = |of: &Situation, figure, is_etcd| {
            self.0.get(&(of.name, figure, is_etcd)).cloned().unwrap_or_default()
        };
        let by_etcd = |of, figure, other| {
            let etcd = Spread::of(values(of, other, true)).median;
            Vec::from_iter(values(of, figure, false).iter().map(|value| value / etcd))
        };
        let mut gaps = by_etcd(&CRASH, GAP, GAP);
        gaps.sort_by(f64::total_cmp);
        let p95 = gaps.get((gaps.len() * 95).div_ceil(100).saturating_sub(1)).copied();
        let frozen = values(&FREEZE, SLOWEST, false).into_iter().zip(values(&FREEZE, GAP, false));
        let frozen = frozen.map(|(slowest, gap)| slowest / gap).collect();
        let goals = [
            ("leader crashes: time without writes ÷ etcd", gaps, 0.05),
            ("the same: 95th percentile of the runs", Vec::from_iter(p95), 0.15),
            ("the same: slowest write ÷ etcd's outage", by_etcd(&CRASH, SLOWEST, GAP), 0.1),
            ("the same: failed writes", values(&CRASH, FAILED, false), 0.0),
            ("machine vanishes: time without writes ÷ etcd", by_etcd(&VANISH, GAP, GAP), 0.3),
            ("container vanishes: the same", by_etcd(&CONTAINER, GAP, GAP), 0.2),
            ("leader freezes: slowest write ÷ time without writes", frozen, 1.1),
            ("all restart: time to the first write ÷ etcd", by_etcd(&RESTART, GAP, GAP), 0.5),
            ("read at a follower, round trip of 20 ms: ÷ etcd", by_etcd(&DISTANT, READ, READ), 0.6),
        ];
        let goal = |(name, values, max): (&str, Vec<f64>, f64)| Goal {
            name: name.to_owned(),
            values: [Vec::new(), vec![(Spread::of(values), Limit::AtMost(max))]],
        };
        goals.into_iter().map(goal).collect()
    }
}

const CRASH: Situation = Situation {
    name: "leader crashes",
    fault: Fault::Crash,
    hits_leader: true,
    servers: 3,
    groups: 0,
    link: Link::Tcp,
    busy_clients: 0,
    age: 2,
};
const FREEZE: Situation = Situation { name: "leader freezes", fault: Fault::Freeze, ..CRASH };
const RESTART: Situation = Situation { name: "all restart", fault: Fault::RestartOfAll, ..CRASH };
const DISTANT: Situation = Situation { name: "distant servers", fault: Fault::Distance, ..CRASH };
const FOLLOWER: Situation = Situation { name: "follower crashes", hits_leader: false, ..CRASH };
const VANISH: Situation =
    Situation { name: "machine vanishes", fault: Fault::Vanish, age: 65, ..CRASH };
const CONTAINER: Situation =
    Situation { name: "container vanishes", fault: Fault::ContainerEnds, ..VANISH };
const SITUATIONS: [Situation; 22] = [
    CRASH,
    VANISH,
    CONTAINER,
    FREEZE,
    RESTART,
    DISTANT,
    FOLLOWER,
    Situation { name: "leader shuts down", fault: Fault::Shutdown, ..CRASH },
    Situation { name: "leader has a slow disk", fault: Fault::SlowDisk, ..CRASH },
    Situation { name: "follower freezes", fault: Fault::Freeze, ..FOLLOWER },
    Situation { name: "follower shuts down", fault: Fault::Shutdown, ..FOLLOWER },
    Situation { name: "follower has a slow disk", fault: Fault::SlowDisk, ..FOLLOWER },
    Situation { name: "crash with five servers", servers: 5, ..CRASH },
    Situation { name: "crash under full load", busy_clients: 64, ..CRASH },
    Situation { name: "crash with 100 groups", groups: 100, ..CRASH },
    Situation { name: "crash with a secret", link: Link::Secret, ..CRASH },
    Situation { name: "machine vanishes, with a secret", link: Link::Secret, ..VANISH },
    Situation { name: "crash with TLS", link: Link::Tls, ..CRASH },
    Situation { name: "crash after a minute, with TLS", link: Link::Tls, age: 65, ..CRASH },
    Situation { name: "crash with gRPC", link: Link::Grpc, ..CRASH },
    Situation { name: "crash with HTTP", link: Link::Http, ..CRASH },
    Situation { name: "crash with QUIC", link: Link::Quic, ..CRASH },
];
