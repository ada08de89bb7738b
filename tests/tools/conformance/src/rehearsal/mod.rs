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

/// Tests whether a new release of a program applies the commands of a data directory like the old
/// release. If it does not, the replicas become different during a rolling upgrade.
///
/// Call [`record`](Self::record) in the old release, and [`compare`](Self::compare) in the new one.
/// [`ReverseRehearsal`] tests the other direction.
///
/// Both calls begin with the oldest snapshot for which the log has all later commands, and end with
/// the last command that the server knows to be committed.
///
/// They work on a temporary copy of the directory, and open no connections. The directory must not
/// change during or between the calls, so use a copy of the data of a stopped server. They need
/// memory for a few copies of the state, but not for the log, and they block their thread while
/// they use files.
///
/// ```no_run
/// # #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
/// # struct Sum(u64);
/// # impl kontiki::State for Sum { type Command = u64; type Response = ();
/// #     fn apply(&mut self, _: kontiki::LogId, add: u64) { self.0 += add; } }
/// # async fn example() -> Result<(), kontiki_conformance::RehearsalError> {
/// use kontiki::runtime::Smol;
/// use kontiki_conformance::Rehearsal;
///
/// let rehearsal = Rehearsal::new(Smol::new(), Sum::default(), "/srv/copy-of-data");
/// // In the old release:
/// rehearsal.record("/srv/old.rehearsal").await?;
/// // In the new release:
/// println!("{}", rehearsal.compare("/srv/old.rehearsal").await?);
/// # Ok(())
/// # }
/// ```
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
