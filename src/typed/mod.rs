//! Replicated state with typed commands and responses.
//!
//! Implement [`State`] for the state of the application, and start a [`Node`] with it.
//! A type that exists already, and has its own lock, implements [`Replicate`] instead.
//!
//! Commands, responses and snapshots are stored in a binary format with the names of their fields,
//! so that the types can be extended. Give new fields `#[serde(default)]`. [`State::VERSION`]
//! explains how to add a command to a running cluster.
//!
//! [`Node::wait_until`] waits until the state satisfies a condition. A state that implements
//! [`Publish`] notifies subscribers of each change.
//!
//! kontiki enables two features of `serde_json` to read stored JSON, and Cargo applies them to your
//! whole application. `float_roundtrip` makes every floating-point number decode to exactly the
//! value that was encoded, which takes more time. `unbounded_depth` adds a method that lifts the
//! limit on nesting; your own calls keep the limit.
//!
//! ```
//! use kontiki::typed::{self, State};
//!
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl State for Counter {
//!     type Command = u64;
//!     type Response = u64;
//!     fn apply(&mut self, _at: kontiki::LogId, add: u64) -> u64 {
//!         self.0 += add;
//!         self.0
//!     }
//! }
//!
//! let (machine, counter) = typed::machine(Counter::default());
//! assert_eq!(counter.read(|counter| counter.0), 0);
//! # drop(machine);
//! ```

use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

mod buffer;
mod capture;
mod cbor;
mod changes;
mod commands;
mod comparison;
mod compatible;
mod events;
mod fingerprint;
mod format;
mod ignored;
mod json;
mod machine;
mod message_pack;
mod node;
mod print;
mod progress;
mod publish;
mod publisher;
mod reader;
mod replicated;
mod session;
mod shared;
mod subscription;
mod tasks;
#[cfg(test)]
#[cfg(feature = "runtime-smol")]
mod tests;
#[doc(hidden)]
pub mod tools;
mod waiting;
mod write_gate;

use self::format::Format;
pub use self::machine::machine;
pub use self::node::Node;
pub use self::publish::Publish;
pub use self::publisher::Publisher;
pub use self::replicated::{Replicate, Replicated};
pub use self::shared::Shared;
pub use self::subscription::{Published, Subscription};
use crate::common::id::LogId;
use crate::membership::Membership;
use crate::state::machine::BoxError;
#[cfg(doc)]
use crate::state::machine::StateMachine;
use crate::state::time::LogTime;

/// A replicated state that typed commands change.
///
/// `apply` must be deterministic; see [`StateMachine`]. It runs on every server, and runs again
/// when a server replays its log after a restart. It must therefore have no side effects, such as
/// sending mail.
///
/// Commands, responses and the state keep their values when they are stored, within [the limits of
/// serde](crate::guide::state_machines#stored-values).
///
/// # Snapshots
///
/// For a snapshot, the node encodes a state of up to 1 MiB directly. It clones a larger one, unless
/// it has measured that encoding is quicker, as for a `BTreeMap` of strings. Commands and
/// linearizable reads wait meanwhile, so give a large state a cheap `Clone`, for example with a
/// [persistent map](crate::guide::state_machines#large-states). Separate threads clone, encode and
/// decode the state, so that this does not block other tasks. These threads have no context of the
/// async runtime, which only `apply`, `expire` and `membership_changed` may use.
///
/// The node tests its state after the first commands. These tests find a state that cannot be
/// decoded. They also find a `Clone` that shares mutable data, such as an `Arc<Mutex<_>>`, if the
/// first commands change that data. Such a state is always encoded.
///
/// The node also decodes each snapshot before it commits the file. Setting
/// [`check_snapshots`](crate::Config::check_snapshots) to `false` saves that CPU time. An
/// unreadable snapshot can then be the only copy of the state, and recovery requires a release of
/// your application that can decode it.
#[doc(alias("FSM", "IStateMachine", "RaftTypeConfig", "declare_raft_types"))]
pub trait State: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A change of the state.
    type Command: Serialize + DeserializeOwned + Send;
    /// The result of a command. It can also report that the state rejects the command.
    type Response: Serialize + DeserializeOwned + Send;

    /// The version of the commands that this release of the application supports.
    ///
    /// Increase it in each release that adds or changes commands, and let
    /// [`needs`](Self::needs) return the new version for these commands. [`Node::propose`] rejects
    /// them with [`ProposeError::NotYet`](crate::ProposeError::NotYet) until all servers run the
    /// new release. Otherwise, the old servers would stop, because they cannot decode the command.
    const VERSION: u32 = 1;

    /// The stored fields of the state and of commands that this release drops on purpose.
    ///
    /// `"owner"` matches each field with that name, and `"Claim.owner"` only those directly inside
    /// a field or variant `Claim`. A release that drops a field of the state needs a higher
    /// [`VERSION`](Self::VERSION), or its state would [differ](crate::guide::divergence) from that
    /// of the old servers.
    ///
    /// # Other ignored fields
    ///
    /// If a server ignored any other stored field, its next snapshot would replace the only copy.
    /// The node therefore looks for such fields in commands and snapshots, also inside of tagged
    /// and flattened types:
    ///
    /// - A server that is starting or joining stops before it serves, and names the field. Its data
    ///   is unchanged.
    /// - The restore of a backup with such a field is rejected.
    /// - A serving server that receives the field in a command or snapshot continues, because one
    ///   command could otherwise stop a quorum. It names the field in its log output and in
    ///   [`snapshot_error`](crate::Status::snapshot_error), and keeps its last snapshot. Its state
    ///   lacks the data until you restart it with a release that knows the field.
    ///
    /// A field is also ignored without an error if it is null, or if a release with a higher
    /// `VERSION` has written it. The second rule permits rolling upgrades and their rollback. In a
    /// large collection of a tagged enum, an `alias` in one variant can hide an ignored field with
    /// the same name in another.
    const DROPPED_FIELDS: &'static [&'static str] = &[];

    /// Spares a state that overrides [`encode`](Self::encode) the compilation of the default
    /// formats. Only the catalog of a `Host` sets it. Not part of the API.
    #[doc(hidden)]
    const OMITS_DEFAULT_FORMATS: bool = false;

    /// Whether `Clone` is the only way to capture the state. Only [`Replicated`] overrides it. Not
    /// part of the API.
    #[doc(hidden)]
    const IS_CAPTURED_BY_CLONE: bool = false;

    /// Returns the lowest [`VERSION`](Self::VERSION) that supports this command.
    ///
    /// A state with a higher version than 1 must implement this method, or the build fails:
    ///
    /// ```compile_fail,E0080
    /// #[derive(Clone, serde::Serialize, serde::Deserialize)]
    /// struct Stock;
    ///
    /// impl kontiki::State for Stock {
    ///     const VERSION: u32 = 2;
    ///     type Command = u64;
    ///     type Response = ();
    ///
    ///     fn apply(&mut self, _: kontiki::LogId, _: u64) {}
    /// }
    ///
    /// let _ = kontiki::typed::machine(Stock);
    /// ```
    fn needs(_command: &Self::Command) -> u32 {
        const { assert!(Self::VERSION <= 1, "a `VERSION` above 1 requires the method `needs`") }
        1
    }

    /// Applies a command. `at` is its position in the log, which is unique and increases.
    /// [`LogTime::now`] returns its time.
    ///
    /// A panic stops every server. Do not use the node's handles here: requests return an error,
    /// and [`Node::read_stale`] panics, because they would wait for this call.
    fn apply(&mut self, at: LogId, command: Self::Command) -> Self::Response;

    /// Returns the time at which the node should call [`expire`](Self::expire), such as the end of
    /// the first lease. The [clock](LogTime) runs only while there is a deadline.
    ///
    /// The node calls this method after each group of commands, so it must be fast.
    fn next_deadline(&self) -> Option<LogTime> {
        None
    }

    /// Removes what has expired at the time `now`. All servers call it at the same position, soon
    /// after the deadline; see [`StateMachine::expire`]. It can [publish](Publish) events.
    fn expire(&mut self, _at: LogId, _now: LogTime) {}

    /// Receives the membership that is in force from this position on; see
    /// [`StateMachine::membership_changed`]. It can [publish](Publish) events.
    ///
    /// To add this method to a deployed application, increase [`VERSION`](Self::VERSION), and
    /// ignore memberships whose `version().application` is lower. Servers with the old release did
    /// not see these memberships, so the states would otherwise diverge.
    fn membership_changed(&mut self, _at: LogId, _membership: &Membership) {}

    /// Rebuilds derived data that is not stored, such as an index with `#[serde(skip)]`.
    ///
    /// The node calls this method for the initial state, and after each decoding of a state, before
    /// any other use. It also decodes copies to check snapshots and backups, so the method must
    /// have no side effects. The result must be the same as if `apply` had maintained the data.
    #[doc(alias("after_load", "rebuild_index"))]
    fn restored(&mut self) {}

    /// Replaces the state, and returns the old one. Only [`Replicated`] overrides it. Not part of
    /// the API.
    #[doc(hidden)]
    fn replace_by_decoded(&mut self, decoded: Self) -> Option<Self> {
        Some(std::mem::replace(self, decoded))
    }

    /// Encodes a command, a response or the whole state. The default is CBOR after a short header.
    ///
    /// For another format, override this method and [`decode`](Self::decode). All servers of a
    /// cluster must then use the same format, and the node cannot notice values that it changes or
    /// fields that it ignores. For JSON, only this method is necessary.
    ///
    /// Until [data version](crate::guide::upgrades#data-versions) 10 is active, servers write JSON
    /// or MessagePack instead of CBOR, whichever keeps the value. If both would change it, a
    /// command gets [`NotYet`](crate::ProposeError::NotYet), and a state gets no snapshot.
    ///
    /// # Errors
    ///
    /// Returns an error if the value cannot be encoded, or if writing fails.
    fn encode<T: Serialize>(value: &T, mut to: impl Write) -> Result<(), BoxError> {
        Format::Cbor.encode(value, Self::VERSION, &mut to)
    }

    /// Decodes a value that [`encode`](Self::encode) has written. `from` ends after the value.
    ///
    /// The default also reads JSON, and the MessagePack of earlier data versions.
    ///
    /// # Errors
    ///
    /// Returns an error if the bytes do not contain a value, or if reading fails.
    fn decode<T: Serialize + DeserializeOwned>(from: Input<'_>) -> Result<T, BoxError> {
        format::decode(from)
    }
}

/// No state, for a cluster that only [elects a leader](Node::lead).
impl State for () {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _at: LogId, _command: ()) {}
}

/// The bytes of an encoded value, for [`State::decode`].
///
/// It implements [`Read`] and [`BufRead`]. Commands and responses are in memory, which many formats
/// decode faster than a stream. Snapshots are streams.
#[expect(clippy::exhaustive_enums, reason = "a decoder handles both")]
pub enum Input<'a> {
    /// The complete value.
    Bytes(&'a [u8]),
    /// A stream that ends after the value.
    Stream(BufReader<&'a mut dyn Read>),
}

impl fmt::Debug for Input<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes(bytes) => f.debug_tuple("Bytes").field(bytes).finish(),
            Self::Stream(_) => f.debug_tuple("Stream").finish_non_exhaustive(),
        }
    }
}

impl Read for Input<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Bytes(bytes) => bytes.read(into),
            Self::Stream(stream) => stream.read(into),
        }
    }
}

impl BufRead for Input<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        match self {
            Self::Bytes(bytes) => bytes.fill_buf(),
            Self::Stream(stream) => stream.fill_buf(),
        }
    }

    fn consume(&mut self, amount: usize) {
        match self {
            Self::Bytes(bytes) => bytes.consume(amount),
            Self::Stream(stream) => stream.consume(amount),
        }
    }
}
