//! Rehearses an upgrade: the old and the new release of a program apply the same commands.
//!
//! A real node applies them, on a copy of the data directory and without a network (`replay.rs`).
//! Sessions, batches, skipped commands and restored backups therefore have their usual effect. Its
//! state machine is wrapped (`observer.rs`), and passes each step to a file, or compares it with
//! the file (`recording.rs`). `release.rs` decides whether states and responses are equal.
//! `reverse.rs` tests the other direction, and needs no node.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kontiki::runtime::Runtime;
use kontiki::{State, StateMachine};

mod error;
mod observer;
mod recording;
mod release;
mod replay;
mod reverse;

pub use self::error::{Place, RehearsalError};
use self::observer::{Mode, Observer, Pass};
use self::recording::{Reader, Writer};
use self::release::Release;
pub use self::reverse::ReverseRehearsal;

/// Tests whether a new release of an application applies the commands of a data directory like the
/// old release. If it does not, the replicas diverge during a rolling upgrade.
///
/// Call [`record`](Self::record) in the old release, and [`compare`](Self::compare) in the new one.
/// [`ReverseRehearsal`] tests the other direction: that the old release reads what the new one
/// sends.
///
/// # A dry run in both directions
///
/// Add these functions to both releases, with `kontiki-conformance` as a dev-dependency. Give each
/// of the last four the attributes `test` and `ignore`. The state and its responses need `Debug`
/// and `PartialEq`. With tokio, use `tokio::test` and `Tokio::current()` instead of smol.
///
/// ```no_run
/// use kontiki_conformance::{Rehearsal, RehearsalError, ReverseRehearsal};
///
/// /// Stands for the state of your application.
/// #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
/// struct Stock(u64);
///
/// impl kontiki::State for Stock {
///     type Command = u64;
///     type Response = ();
///
///     fn apply(&mut self, _at: kontiki::LogId, add: u64) {
///         self.0 += add;
///     }
/// }
///
/// fn forward() -> Rehearsal {
///     Rehearsal::new(kontiki::runtime::Smol::new(), Stock::default(), "/srv/rehearsal/data")
/// }
///
/// fn reverse() -> ReverseRehearsal<Stock> {
///     // A directory that both releases share. `begin` creates it.
///     ReverseRehearsal::new(Stock::default(), "/srv/rehearsal/new")
/// }
///
/// // Return every variant of this release, and every optional field with and without a value.
/// fn command(rng: &mut kontiki_conformance::Rng) -> u64 {
///     rng.u64(..100)
/// }
///
/// fn record_old_release() -> Result<(), RehearsalError> {
///     println!("recorded {}", smol::block_on(forward().record("/srv/rehearsal/old"))?);
///     reverse().begin(command)
/// }
///
/// fn send_from_new_release() -> Result<(), RehearsalError> {
///     reverse().send(command)
/// }
///
/// fn echo_in_old_release() -> Result<(), RehearsalError> {
///     reverse().echo()
/// }
///
/// fn compare_new_release() -> Result<(), RehearsalError> {
///     println!("compared {}", smol::block_on(forward().compare("/srv/rehearsal/old"))?);
///     println!("the old release has read {}", reverse().compare()?);
///     Ok(())
/// }
/// ```
///
/// 1. Stop a follower, copy its data directory to `/srv/rehearsal/data`, and start it again. A copy
///    from a running server may be inconsistent, unless it is a snapshot of the file system.
/// 2. In the source of the old release, run `cargo test record_old_release -- --ignored
///    --nocapture`. It does not replace an existing recording.
/// 3. In the source of the new release, run `cargo test send_from_new_release -- --ignored`.
/// 4. In the source of the old release, run `cargo test echo_in_old_release -- --ignored`.
/// 5. In the source of the new release, run `cargo test compare_new_release -- --ignored
///    --nocapture`.
///
/// The last step prints how many commands it has compared, or fails with the first difference:
///
/// ```text
/// the state at 2:12292 differs: `items.tea` has `0` instead of `-2`;
/// it was equal before the command `["tea",-7]`
/// ```
///
/// A stored command or snapshot that the new release cannot decode, or of which it would ignore a
/// field, is an error too. After a fix, delete the recording, and repeat steps 2 to 5.
///
/// The reverse direction needs no data directory, so CI can run it alone: omit step 1, and the two
/// lines with `forward()`.
///
/// For the data of a `Host`, call [`groups`](Self::groups), with one recording for each kind of
/// groups. For a [`StateMachine`], or a state without `PartialEq`, use
/// [`state_machine`](Self::state_machine).
///
/// # Limits
///
/// A rehearsal begins with the oldest snapshot for which the log has all later commands, and ends
/// with the last command that the server knew to be committed. It fails if there are no such
/// commands, and cannot see kinds of commands that this log does not contain. To cover more, raise
/// [`snapshots_to_keep`](kontiki::Config::snapshots_to_keep) some time before. A database with
/// checkpoints is not supported, because a rehearsal starts from a full snapshot.
///
/// A state of up to 1 KiB is compared after each command, a state of 100 KiB after every 100
/// commands, and every state after the last one.
///
/// `record` and `compare` work on a temporary copy of the directory, and open no connections. The
/// directory must not change during or between the calls. They need disk space for the copy, and
/// memory for a few copies of the state, but not for the log. They block their thread while they
/// use files. The recording contains your commands and states, so protect it like the data.
#[derive(Clone)]
pub struct Rehearsal {
    runtime: Arc<dyn Runtime>,
    release: Release,
    data_dir: PathBuf,
    kind: Option<String>,
}

/// What a [`Rehearsal`] has recorded or compared.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Rehearsed {
    /// The number of commands. It is at least 1.
    pub commands: u64,
    /// The number of states. Small states are compared after each command, large ones less often.
    pub states: u64,
    /// The number of groups, which is 1 for the data of a node.
    pub groups: u64,
}

impl Rehearsal {
    /// Creates a rehearsal for a typed state.
    ///
    /// The new release decodes the states and responses of the old one, and compares them with
    /// `==`. New fields with a default, and the order of a `HashMap`, are therefore no differences.
    pub fn new<S>(runtime: impl Runtime, initial: S, data_dir: impl Into<PathBuf>) -> Self
    where
        S: State + fmt::Debug + PartialEq,
        S::Response: fmt::Debug + PartialEq,
    {
        let release = Release::typed(initial);
        Self { runtime: Arc::new(runtime), release, data_dir: data_dir.into(), kind: None }
    }

    /// Creates a rehearsal for any state machine. Each call of `open` must return an independent
    /// one without any state, for example with a database in a new temporary directory.
    ///
    /// The new release restores each state of the old one, and writes it again. The result must be
    /// equal to its own snapshot, so equal states must have equal snapshots. Only in typed values,
    /// the order of the fields of an object does not matter.
    pub fn state_machine(
        runtime: impl Runtime,
        open: impl Fn() -> Box<dyn StateMachine> + Send + Sync + 'static,
        data_dir: impl Into<PathBuf>,
    ) -> Self {
        let release = Release::untyped(Arc::new(open));
        Self { runtime: Arc::new(runtime), release, data_dir: data_dir.into(), kind: None }
    }

    /// Selects all groups of this [kind](kontiki::host::Kind) in the data directory of a host.
    #[must_use]
    pub fn groups(mut self, kind: impl Into<String>) -> Self {
        self.kind = Some(kind.into());
        self
    }

    /// Sets the [version of the commands](kontiki::Config::application_version) that this release
    /// supports. Default: [`State::VERSION`], or 1 for other state machines.
    #[must_use]
    pub fn application_version(mut self, version: u32) -> Self {
        self.release.version = version;
        self
    }

    /// Compares only the states. Use it if the new release changes responses on purpose.
    #[must_use]
    pub fn ignore_responses(mut self) -> Self {
        self.release.compares_responses = false;
        self
    }

    /// Applies the commands, and writes them to a new file, with the responses and states. Call
    /// this in the old release.
    ///
    /// # Errors
    ///
    /// Returns [`RehearsalError::RecordingExists`] if the file exists, so that the new release
    /// cannot replace it by mistake. See [`RehearsalError`] for the other errors, after which the
    /// incomplete file is removed.
    pub async fn record(&self, file: impl AsRef<Path>) -> Result<Rehearsed, RehearsalError> {
        let file = file.as_ref();
        let result = self.run(Mode::Record(Writer::create(file)?), Pass::Basic).await;
        if result.is_err() {
            // If this fails, `compare` rejects the file, because it has no end.
            let _ = std::fs::remove_file(file);
        }
        result
    }

    /// Applies the commands, and compares the responses and states with those in the file of
    /// [`record`](Self::record). Call this in the new release.
    ///
    /// If they are equal, a new state machine replays the log again, as a follower would: with
    /// [`StateMachine::apply_without_responses`], and for a backup with [`StateMachine::check`] and
    /// [`StateMachine::restore_checked`]. It must reach the same states.
    ///
    /// # Errors
    ///
    /// Returns the first difference, or the reason why nothing could be compared.
    pub async fn compare(&self, file: impl AsRef<Path>) -> Result<Rehearsed, RehearsalError> {
        let file = file.as_ref();
        let rehearsed = self.run(Mode::Compare(Reader::open(file)?), Pass::Basic).await?;

        let optimized = self.run(Mode::Compare(Reader::open(file)?), Pass::Optimized).await;
        optimized.map_err(RehearsalError::in_optimized_pass)?;
        Ok(rehearsed)
    }

    async fn run(&self, mode: Mode, pass: Pass) -> Result<Rehearsed, RehearsalError> {
        let observer = Observer::new(mode, pass, self.release.clone(), Arc::clone(&self.runtime));
        self.replay(&observer).await?;
        observer.finish().await
    }
}

impl fmt::Debug for Rehearsal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Rehearsal");
        fields.field("data_dir", &self.data_dir).field("kind", &self.kind).finish_non_exhaustive()
    }
}

impl fmt::Display for Rehearsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "commands: {}, states: {}, groups: {}", self.commands, self.states, self.groups)
    }
}
