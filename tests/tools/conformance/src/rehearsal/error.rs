//! The differences and failures that a rehearsal reports.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use kontiki::recovery::RecoveryError;
use kontiki::{Chain, GroupId, LogId, StartError, StopReason};

/// The error of a [`Rehearsal`](crate::Rehearsal). `Debug` prints the message and its causes,
/// because that is what a failed test shows.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum RehearsalError {
    /// This release cannot decode or apply a command. It would stop the server.
    #[error("this release cannot apply command {at}, `{command}`: {reason}")]
    Command {
        /// The position of the command.
        at: Place,
        /// The beginning of the command.
        command: String,
        /// The error or the panic of the state machine.
        reason: String,
    },
    /// The data directory cannot be opened.
    #[error(transparent)]
    Data(#[from] RecoveryError),
    /// The releases respond differently to a command.
    #[error(
        "the response to command {at}, `{command}`, differs: {difference}; \
         if this is intended, call `ignore_responses`"
    )]
    DifferentResponse {
        /// The position of the command.
        at: Place,
        /// The beginning of the command.
        command: String,
        /// The first difference.
        difference: String,
    },
    /// The releases have different states.
    #[error("the state at {at} differs: {difference}; {}", suspects(*.commands, .command))]
    DifferentState {
        /// The position of the state.
        at: Place,
        /// The number of commands since the states were last found equal.
        commands: u64,
        /// The beginning of the last of these commands.
        command: String,
        /// The first difference.
        difference: String,
    },
    /// A file cannot be read or written.
    #[error("{action} {} failed", .path.display())]
    File {
        /// The operation, for example "copying".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The data belongs to a host, and no kind was selected, or the other way round.
    #[error("{}", if *.is_host { NEEDS_KIND } else { NEEDS_NO_KIND })]
    KindMismatch {
        /// Whether the data belongs to a host.
        is_host: bool,
    },
    /// The server has no replica of a group of the selected kind.
    #[error("this server has no group of the kind {kind:?}; its kinds are {found:?}")]
    NoGroups {
        /// The selected kind.
        kind: String,
        /// The kinds of the groups of which the server has a replica.
        found: Vec<String>,
    },
    /// The state machine already has a state, which the rehearsal would replace.
    #[error("the state machine has the state at {applied}; open a new one without any state")]
    NotEmpty {
        /// The position of its state.
        applied: LogId,
    },
    /// No committed command follows a snapshot.
    #[error(
        "there is nothing to compare, because no committed command follows the snapshot; copy the \
         data again after more commands, or set `Config::snapshots_to_keep` to 2"
    )]
    NothingToCompare,
    /// The file was recorded from other data, or with another kind of groups.
    #[error("the recording belongs to other data: it has {recorded}, but the data has {found}")]
    OtherData {
        /// The next step in the file.
        recorded: String,
        /// The next step in the data directory.
        found: String,
    },
    /// The file for a new recording exists.
    #[error("{} exists; delete it to record again, with the old release", .path.display())]
    RecordingExists {
        /// The file.
        path: PathBuf,
    },
    /// The node does not start with the data, for example because of its version.
    #[error("a node does not start with this data")]
    Start(#[from] StartError),
    /// This release cannot restore a snapshot, a backup or a state of the old release, or cannot
    /// write its own state.
    #[error("this release cannot {action} the state at {at}: {reason}")]
    State {
        /// "restore" or "write".
        action: &'static str,
        /// The position of the state.
        at: Place,
        /// The error or the panic of the state machine.
        reason: String,
    },
    /// The node has stopped, for example because the log is damaged.
    #[error("the node stopped before it had applied all commands")]
    Stopped(#[from] StopReason),
    /// A generated command or state cannot be encoded, or cannot be decoded for the next step.
    #[error("a generated command or state cannot be stored: {reason}")]
    Encoding {
        /// The error of the encoder.
        reason: String,
    },
    /// The new release would send a command to old servers, which stop at it or drop a part of it.
    #[error(
        "`needs` permits the command `{command}` at version {old_version}, but the old release \
         {problem}; {}",
        needs_advice(*.old_version, *.new_version)
    )]
    MissingNeeds {
        /// The beginning of the command.
        command: String,
        /// What the old release does with it.
        problem: String,
        /// The `VERSION` of the old release.
        old_version: u32,
        /// The `VERSION` of the new release.
        new_version: u32,
    },
    /// None of the generated commands may be sent to the old release.
    #[error(
        "no generated command was sent for version {old_version} of the old release; generate all \
         variants, and skip at most two versions in one upgrade"
    )]
    NoOldCommands {
        /// The `VERSION` of the old release.
        old_version: u32,
    },
    /// An old server that receives a snapshot of the new release would stop, or lose a part of it.
    #[error(
        "the new release would send a snapshot to old servers, but the old release {problem}; a \
         new field of the state must have its `#[serde(default)]` until a command with the new \
         `needs` changes it"
    )]
    StateNotKept {
        /// What the old release does with the state.
        problem: String,
    },
}

/// A position in the log of a node, or of a group.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Place {
    /// The group, if the data belongs to a host.
    pub group: Option<GroupId>,
    /// The position.
    pub log_id: LogId,
}

impl RehearsalError {
    /// Returns a function that converts an error of an operation with a file.
    pub(super) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { action, path: path.to_owned(), source }
    }

    /// Adds a note that names the methods which only the second replay of a comparison calls.
    pub(super) fn in_optimized_pass(mut self) -> Self {
        if let Self::Command { reason: text, .. }
        | Self::DifferentState { difference: text, .. }
        | Self::State { reason: text, .. } = &mut self
        {
            text.push_str(OPTIMIZED_PASS);
        }
        self
    }
}

impl fmt::Debug for RehearsalError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Chain(self))
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.group {
            Some(group) => write!(f, "{} of group {group}", self.log_id),
            None => write!(f, "{}", self.log_id),
        }
    }
}

/// Describes what may have caused different states.
fn suspects(commands: u64, last: &str) -> String {
    match commands {
        0 => "the releases restore the same snapshot differently".to_owned(),
        1 => format!("it was equal before the command `{last}`"),
        _ => format!("it was equal {commands} commands earlier, and the last one is `{last}`"),
    }
}

fn needs_advice(old_version: u32, new_version: u32) -> String {
    if new_version > old_version {
        format!("let `State::needs` return {new_version} for such a command")
    } else {
        "increase `State::VERSION`, and let `needs` return it for such a command".to_owned()
    }
}

const NEEDS_KIND: &str = "the data belongs to a host; select a kind with `Rehearsal::groups`";
const NEEDS_NO_KIND: &str = "the data does not belong to a host; do not call `Rehearsal::groups`";
const OPTIMIZED_PASS: &str =
    " (only in the replay with `apply_without_responses` and `restore_checked`)";
