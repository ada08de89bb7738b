//! Runs whole kontiki clusters in virtual time, injects faults, and checks invariants at every
//! event.
//!
//! One seed determines a run: the number of servers and their configuration ([`Options`]), the
//! faults and their times ([`Plan`]), the requests of clients, and the order in which tasks run.
//! The servers run production code: core, driver, stores, transports and HTTP server. Wrappers
//! around the stores, the transport and the state machine report to a checker what is written, sent
//! and applied. It checks the [`Invariant`]s at each event, not only the final result.
//!
//! The faults never destroy synced data on a quorum, because no cluster survives that; only
//! [`Trial::OldImages`] checks that it is noticed. Servers run
//! different releases of the application, but the same release of kontiki, which can support an
//! earlier version of its data. Clients call the library directly, so there are no faults between
//! clients and servers.
//!
//! ```
//! use kontiki_sim::{Options, Plan, run};
//!
//! let options = Options::from_seed(7);
//! let plan = Plan::from_options(&options);
//! let report = run(&options, &plan);
//! assert_eq!(report.violation, None);
//! ```
//!
//! A plan is data. You can print it as JSON, edit it and run it again. [`shrink()`] makes it
//! smaller. To test your own state machine, see [`kit`].
//!
//! [`Options::for_groups`] selects another kind of run: each server is a
//! [`Host`](kontiki::host::Host) with ten groups. All invariants apply to each group, and to the
//! cluster that the servers form.

#![forbid(unsafe_code)]

mod application;
mod bandwidth;
mod calls;
mod checker;
mod client;
mod cluster;
mod dropped_calls;
mod failing_disk;
mod groups;
pub mod history;
mod kinds;
pub mod kit;
pub mod linearizable;
mod log;
mod machine;
mod operator;
mod options;
mod pairs;
mod plan;
mod random;
mod releases;
mod requests;
mod responses;
mod run;
mod sessions;
mod shrink;
mod snapshots;
mod sometimes;
#[path = "../../stateless.rs"]
mod stateless;
mod steps;
mod trials;
mod units;
mod unknown_peers;
mod wire;

pub use self::checker::{Counts, Invariant, Violation};
pub use self::options::{DiskKind, Kind, NetworkKind, Options};
pub use self::pairs::Pair;
pub use self::plan::{Effect, Fault, MessageKind, Moment, Plan, Target, Timed};
pub use self::run::{Report, run, run_traced, run_with_events};
pub use self::sessions::SessionOptions;
pub use self::shrink::{Case, shrink};
pub use self::sometimes::{Cause, Sometimes};
pub use self::steps::{Step, steps};
pub use self::trials::Trial;
