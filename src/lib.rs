// Only for documentation, so that a change of a page does not compile the library again.
#![cfg_attr(any(doc, doctest), doc = include_str!("guide/links.md"))]
#![cfg_attr(any(doc, doctest), doc = include_str!("../docs/guide/README.md"))]
//!
//! # Features
//!
//! Features are additive. Select a runtime by passing it to the builder.
//!
//! - `storage-file` (default): a log and snapshots in files, and the builder.
//! - `typed` (default): commands and responses as Rust types.
//! - `runtime-smol`: [`runtime`] adapter for smol.
//! - `runtime-tokio`: [`runtime`] adapter for tokio.
//! - `runtime-async-std`: [`runtime`] adapter for async-std, for existing applications. async-std
//!   was discontinued in 2025.
//! - `runtime-sim`: deterministic simulation of machines, disks and a network, for tests.
//! - `signal`: `shutdown_signal`, which waits for Ctrl-C or SIGTERM on every runtime.
//! - `transport-stream`: message framing for transports over byte streams.
//! - `http`: the trait for HTTP handlers, and an HTTP status for each error.
//! - `http-client`: an HTTP/1.1 client for every runtime, which shares code with the server.
//! - `http-server`: an HTTP/1.1 server for every runtime.
//! - `http-service`: that server with the application's routes, the operator API, probes and a
//!   graceful shutdown.
//! - `tls`: TLS 1.3 between servers, and TLS 1.2 or 1.3 for HTTPS.
//! - `tls-aws-lc-rs`: TLS with the cryptography of aws-lc-rs instead of ring. Building it takes
//!   longer.
//! - `tower`: an adapter from HTTP handlers to tower services, for axum and others.
//! - `metrics`: metrics through the crate `metrics`, for Prometheus and other systems.
//! - `backup`: backups in the archive format of HashiCorp Nomad.
//! - `operator`: Nomad's Raft operator HTTP API, a web console, and routes for probes and metrics.
//! - `fuzzing`: internal items for the fuzz targets of this repository, which may change at any
//!   time.
//! - `slow-tests`: more unit tests in this repository, without effect on the library.

#![forbid(unsafe_code)]
#![warn(missing_debug_implementations)]
#![cfg_attr(docsrs, feature(doc_cfg))]
#![allow(rustdoc::redundant_explicit_links, reason = "the guide is also read without rustdoc")]
// Some helpers of the unit tests have users only in the second tier.
#![cfg_attr(all(test, not(feature = "slow-tests")), allow(dead_code, unused_imports))]

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

// A request passes from `handle` to the event loop in `driver`, which uses the consensus core in
// `core`. `docs/architecture.md` describes the directories.
#[cfg(feature = "backup")]
pub mod backup;
mod common;
mod config;
mod core;
mod driver;
mod error;
mod format_0;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(any(doc, doctest))]
pub mod guide;
mod handle;
#[cfg(all(feature = "storage-file", feature = "typed"))]
pub mod host;
#[cfg(feature = "http")]
pub mod http;
pub mod membership;
#[cfg(feature = "operator")]
pub mod operator;
mod parts;
pub mod recovery;
mod results;
pub mod runtime;
#[cfg(feature = "http-service")]
pub mod service;
mod state;
pub mod storage;
#[cfg(feature = "tls")]
pub mod tls;
pub mod transport;
#[cfg(feature = "typed")]
pub mod typed;
pub mod witness;

pub use bytes::Bytes;

pub use self::common::error_chain::Chain;
pub use self::common::id::{ClusterId, GroupId, InvalidId, LogId, NodeId, SessionId};
#[doc(hidden)]
pub use self::common::limits::{Limit, Limits};
pub use self::common::text::read_text;
pub use self::common::version::{UnsupportedVersion, Version};
pub use self::config::join_policy::JoinPolicy;
pub use self::config::settings::Settings;
pub use self::config::{Config, ConfigError};
pub use self::driver::{Events, StatusWatch};
pub use self::error::{NoLeader, Removed, StopReason};
pub use self::handle::any_error::Error;
#[cfg(feature = "storage-file")]
pub use self::handle::builder::Builder;
#[cfg(feature = "signal")]
pub use self::handle::signal::{ShutdownSignal, shutdown_signal};
pub use self::handle::{DatabaseSpace, Leadership, Peers, Raft, Session};
#[cfg(all(feature = "storage-file", feature = "typed"))]
pub use self::host::Host;
pub use self::membership::{
    Change, FormationProblem, LostDisk, LostDiskStep, Member, Membership, MembershipError, Role,
    WitnessStatus,
};
pub use self::parts::Parts;
pub use self::results::comparison::Comparison;
pub use self::results::database::DatabaseMismatch;
pub use self::results::event::{Event, EventKind, JoinRejection, StepDownReason};
pub use self::results::may_stop::MayStopError;
pub use self::results::operations::{
    Applied, BootstrapError, Freshness, JoinError, Outcome, ProposeError, ReadError, SnapshotError,
    StartError, TransferError,
};
pub use self::results::status::{
    Counters, DiskSpace, Health, Progress, RaftRole, RestoreStep, Status, WaitError,
};
#[cfg(feature = "typed")]
pub use self::results::subscription::SubscriptionError;
pub use self::state::blocking;
pub use self::state::companion::{Companion, Starting};
pub use self::state::machine::{
    BoxError, BoxResult, Command, Decoder, Fingerprinter, LocalFailure, Snapshot, StateMachine,
};
pub use self::state::sessions::{CommandId, SessionLimits};
pub use self::state::time::LogTime;
pub use self::state::wrapper;
#[cfg(feature = "typed")]
pub use self::typed::{
    Node, Publish, Published, Publisher, Replicate, Replicated, State, Subscription,
};
