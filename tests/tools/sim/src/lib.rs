//! Runs your replicated state on whole kontiki clusters in virtual time, while servers crash, lose
//! their power and are cut off from each other. A seed determines all events, so that a failure can
//! be repeated.
//!
//! [`Simulation`] tests a typed [`State`](kontiki::State), and [`kit`] any
//! [`StateMachine`](kontiki::StateMachine). The page `testing` of kontiki's guide explains both.

// The hidden items test kontiki itself, and are not part of the API.
//
// One seed determines a run: the number of servers and their configuration (`Options`), the faults
// and their times (`Plan`), the requests of clients, and the order in which tasks run. The servers
// run production code: core, driver, stores, transports and HTTP server. Wrappers around the
// stores, the transport and the state machine report to a checker what is written, sent and
// applied. It checks each `Invariant` at each event, not only the final result.
//
// The faults never destroy synced data on a quorum, because no cluster survives that
// (`run/budget.rs`); only `Trial::OldImages` checks that it is noticed. Servers run different
// releases of the application, but the same release of kontiki, which can support an earlier
// version of its data. Clients call the library directly, so there are no faults between clients
// and servers.
//
// A plan is data. It can be printed as JSON, edited and run again, and `shrink` makes it smaller.
//
// Each `Feature` is an option of a run. With groups, each server is a `Host`. All invariants then
// apply to each group, and to the cluster that the servers form.

#![forbid(unsafe_code)]

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

mod application;
mod bandwidth;
mod calls;
mod checker;
mod client;
mod cluster;
mod database;
mod directory;
mod disk_options;
mod dropped_calls;
mod evidence;
mod failing_disk;
mod features;
mod groups;
mod half_broken;
#[doc(hidden)]
pub mod history;
mod kinds;
pub mod kit;
mod leases;
mod ledger;
pub mod linearizable;
mod log;
mod log_files;
mod machine;
mod numbering;
mod observations;
mod operator;
mod options;
mod outgrowth;
mod overload;
mod own_id;
mod pairs;
mod plan;
mod random;
mod real_database;
mod releases;
mod requests;
mod responses;
mod run;
mod sessions;
mod shrink;
mod simulation;
mod snapshots;
mod sometimes;
mod stateless;
mod steps;
mod trials;
mod units;
mod unknown_peers;
mod wire;

/// The source of randomness for commands, from the crate `fastrand`.
pub use fastrand::Rng;

pub use self::checker::{Counts, Invariant, Violation};
pub use self::run::Report;
pub use self::simulation::{Simulation, SimulationError, Summary};
#[doc(hidden)]
pub use self::{
    checker::Leniency,
    database::DatabaseFault,
    disk_options::DiskOptions,
    features::lost_disks::{Disturbance, Loss, LossLimit, LossStep},
    features::witness::WitnessFault,
    features::{Combination, Feature},
    half_broken::{Defect, HalfBroken},
    options::{DiskKind, Kind, NetworkKind, Options},
    outgrowth::{Outgrowth, Remedy},
    overload::{Interference, Overload, Trigger},
    pairs::Pair,
    plan::{Effect, Fault, MessageKind, Moment, Plan, Target, Timed},
    run::{run, run_traced, run_with_events, run_with_histories},
    sessions::SessionOptions,
    shrink::{Case, shrink},
    sometimes::{Cause, Sometimes},
    steps::{Step, steps},
    trials::Trial,
};
