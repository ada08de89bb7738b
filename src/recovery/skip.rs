//! Drops commands that stop every server.
//!
//! The entry of a skipped command stays in the log, so that the positions of all other commands
//! stay the same, but it does not reach the state machine any more. Other commands in the same
//! entry are kept.
//!
//! This is possible only offline. No server may skip a command by its own decision, because another
//! one may have applied it. A decision through the log would not help: servers that have applied
//! the command could not undo it, one that does not respond may be among them, and after a panic,
//! the state in memory may be half changed. An operator therefore selects the state of one server,
//! which all others then receive.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{LogSuffix, StoppedServer};
use crate::common::id::LogId;
use crate::common::position::{EntryIndex, Positions};
use crate::driver::InternalEntry;
use crate::state::batch::Batch;
use crate::state::sessions::{CommandId, decode_command};
use crate::storage::{Entry, EntryKind, StorageError};

/// A command that a recovery drops.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SkippedCommand {
    /// The position of the command in the log.
    pub log_id: LogId,
    /// The kind of the command.
    pub kind: SkippedKind,
    /// The bytes that were proposed, or their [envelope](crate::Companion). Empty for a
    /// restore.
    pub data: Bytes,
    /// Whether this server knows that the command was committed. If not, it may still have been.
    pub is_committed: bool,
    /// The positions of later commands with the same content, at most 100. They may fail, too.
    /// Repetitions of a command of a session are not listed, because they are skipped with it.
    /// Envelopes count only if all their bytes are equal.
    pub repetitions: Vec<LogId>,
}

/// The kind of a skipped command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum SkippedKind {
    /// A command of the application.
    Application,
    /// The end of a [restore](crate::Raft::restore), which replaces the state by a backup. If
    /// it is skipped, the old state stays.
    Restoration,
    /// A command of the application in a [session](crate::Raft::register_session).
    Session(CommandId),
}

/// The error of [`StoppedServer::skip`]. The data is unchanged.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SkipError {
    /// An earlier recovery has skipped the command.
    #[error("command {at} was skipped before")]
    AlreadySkipped {
        /// The position.
        at: LogId,
    },
    /// The command cannot be the reason for a failure, because the state in a snapshot contains its
    /// effect.
    #[error(
        "command {at} cannot be skipped: this server has applied it, \
         and its snapshot of {snapshot} contains the effect"
    )]
    Applied {
        /// The position.
        at: LogId,
        /// The position of the snapshot.
        snapshot: LogId,
    },
    /// The log has no entry with this index.
    #[error("the log of this server has no entry {at}; it ends at {last}")]
    Missing {
        /// The position.
        at: LogId,
        /// The last entry of the log.
        last: LogId,
    },
    /// The entry does not contain a command.
    #[error("entry {at} is {kind}, not a command")]
    NotCommand {
        /// The position.
        at: LogId,
        /// A description of the entry.
        kind: &'static str,
    },
    /// The entry with this index has another term.
    #[error("the log of this server has no entry {at}; the entry with this index is {found}")]
    OtherTerm {
        /// The position.
        at: LogId,
        /// The position of the entry in the log.
        found: LogId,
    },
    /// The data cannot be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl StoppedServer {
    /// Selects a command that [`recover`](Self::recover) drops, and returns it. Call this once for
    /// each command.
    ///
    /// Use it if a command stops every server that applies it, and no release of the application
    /// can apply it. The [`StopReason`](crate::StopReason) contains the position. All other
    /// commands are kept.
    ///
    /// **Another server may have applied the command and told its caller so.** In the new cluster,
    /// the command has no effect. If a client proposes it again, also with the same [`CommandId`],
    /// it is a new command.
    ///
    /// If the state machine stores its state itself and has already applied the command, the effect
    /// stays.
    ///
    /// # Errors
    ///
    /// See [`SkipError`].
    pub async fn skip(&mut self, at: LogId) -> Result<SkippedCommand, SkipError> {
        self.check_position(at).await?;

        // `at` is the position of a single command, and one log entry can hold several commands.
        // Map the position to its entry, read that entry, and find the command in it.
        let EntryIndex(entry_index) = self.positions().entry(at.index);
        let suffix = self.entries_from(EntryIndex(entry_index));
        let max_bytes = 0; // A read returns at least one entry.
        let entries = suffix.reader.read(entry_index..entry_index + 1, max_bytes).await?;
        let (kind, data) = self.find_command(entries.first(), at)?;

        // Report later commands with the same content, because they may fail, too. The restore of a
        // backup has no content to compare.
        let repetitions = match kind {
            SkippedKind::Restoration => Vec::new(),
            _ => repetitions(suffix, at, kind, &data).await?,
        };

        // Only note the command here. `recover` changes the log.
        self.skipped.insert(at.index, kind);
        let is_committed = entry_index <= self.recovered.hard_state.commit();
        Ok(SkippedCommand { log_id: at, kind, data, is_committed, repetitions })
    }

    /// Returns the kind and the bytes of the command at the position `at` in `entry`, or the reason
    /// why there is no such command.
    fn find_command(
        &self,
        entry: Option<&Entry>,
        at: LogId,
    ) -> Result<(SkippedKind, Bytes), SkipError> {
        let contents = match entry {
            Some(entry) => contents(entry, self.positions()),
            None => Vec::new(),
        };
        let Some((_, content)) = contents.into_iter().find(|(position, _)| *position == at) else {
            return Err(SkipError::Missing { at, last: self.last() });
        };

        match content {
            Content::Command(kind, data) => Ok((kind, data)),
            Content::Other(kind) => Err(SkipError::NotCommand { at, kind }),
            Content::Skipped => Err(SkipError::AlreadySkipped { at }),
        }
    }

    /// Checks that the command `at` can still be dropped: the log must contain it, and no snapshot
    /// may include its effect.
    async fn check_position(&self, at: LogId) -> Result<(), SkipError> {
        let base = self.base();
        let last = self.last();
        if at.index == 0 || at.index > last.index {
            return Err(SkipError::Missing { at, last });
        }
        if at.index <= base.index {
            return Err(SkipError::Applied { at, snapshot: base });
        }

        // `at.index` numbers commands, of which one log entry can hold several.
        let EntryIndex(index) = self.positions().entry(at.index);
        if let Some(term) = self.recovered.term_of(index)
            && term != at.term
        {
            return Err(SkipError::OtherTerm { at, found: LogId { term, ..at } });
        }

        match self.newest_snapshot().await?.map(|meta| meta.log_id) {
            Some(snapshot) if snapshot.index >= at.index => {
                Err(SkipError::Applied { at, snapshot })
            }
            _ => Ok(()),
        }
    }
}

/// What the log has at a position.
pub(super) enum Content {
    Command(SkippedKind, Bytes),
    Other(&'static str),
    Skipped,
}

impl Content {
    fn command(kind: EntryKind, data: Bytes) -> Self {
        match kind {
            EntryKind::Session | EntryKind::SessionEnvelope => match decode_command(data) {
                Ok((id, data)) => Self::Command(SkippedKind::Session(id), data),
                Err(_) => Self::Other("invalid"),
            },
            _ => Self::Command(SkippedKind::Application, data),
        }
    }

    /// Returns the content of an entry that is no batch.
    fn of(entry: &Entry) -> Self {
        match entry.kind {
            EntryKind::Change => Self::Other("a membership change"),
            EntryKind::Empty => Self::Other("empty"),
            EntryKind::System if entry.data == InternalEntry::skipped() => Self::Skipped,
            EntryKind::System => match InternalEntry::decode(entry.data.clone()) {
                Some(InternalEntry::Replace { .. }) => {
                    Self::Command(SkippedKind::Restoration, Bytes::new())
                }
                _ => Self::Other("an internal entry"),
            },
            kind => Self::command(kind, entry.data.clone()),
        }
    }

    /// Returns whether this is another command with the same content as a skipped one.
    fn repeats(&self, skipped_kind: SkippedKind, skipped_data: &Bytes) -> bool {
        let Self::Command(kind, data) = self else { return false };
        match kind {
            SkippedKind::Restoration => false,
            // A further attempt with the same id is the same command, and is skipped with it.
            SkippedKind::Session(_) if *kind == skipped_kind => false,
            SkippedKind::Application | SkippedKind::Session(_) => data == skipped_data,
        }
    }
}

/// Returns everything that an entry has, with the positions.
pub(super) fn contents(entry: &Entry, positions: Positions) -> Vec<(LogId, Content)> {
    let last = positions.of_id(entry.log_id);
    let Some(batch) = Batch::of(entry, positions) else { return vec![(last, Content::of(entry))] };

    // The last command of a batch has the position of the entry, and the others precede it.
    let kind = batch.kind;
    let distances = (0..batch.len() as u64).rev();
    let commands = distances.zip(batch.into_commands()).map(|(distance, command)| {
        let content = match command {
            Some(data) => Content::command(kind, data),
            None => Content::Skipped,
        };
        (LogId { index: last.index - distance, ..last }, content)
    });
    commands.collect()
}

/// Returns the positions of the commands after `at` that have the same content.
async fn repetitions(
    mut suffix: LogSuffix,
    at: LogId,
    kind: SkippedKind,
    data: &Bytes,
) -> Result<Vec<LogId>, StorageError> {
    let positions = suffix.skipped.positions;
    let mut repetitions = Vec::new();

    while let Some(entries) = suffix.next().await? {
        for (position, content) in entries.iter().flat_map(|entry| contents(entry, positions)) {
            if position.index > at.index && content.repeats(kind, data) {
                repetitions.push(position);
            }
        }
        if repetitions.len() >= MAX_REPETITIONS {
            repetitions.truncate(MAX_REPETITIONS);
            break;
        }
    }

    Ok(repetitions)
}

/// The commands that a recovery drops.
#[derive(Debug)]
pub(super) struct Skipped {
    positions: Positions,
    commands: BTreeSet<u64>,
    /// The first skipped attempt of each command of a session. The later ones have no effect after
    /// it, so they are dropped, too.
    attempts: BTreeMap<CommandId, u64>,
}

impl Skipped {
    pub(super) fn new(positions: Positions) -> Self {
        Self { positions, commands: BTreeSet::new(), attempts: BTreeMap::new() }
    }

    fn insert(&mut self, position: u64, kind: SkippedKind) {
        self.commands.insert(position);
        if let SkippedKind::Session(id) = kind {
            let first = self.attempts.entry(id).or_insert(position);
            *first = position.min(*first);
        }
    }

    /// Returns the entry of the first skipped command.
    pub(super) fn first(&self) -> Option<EntryIndex> {
        self.commands.first().map(|first| self.positions.entry(*first))
    }

    /// Returns `entry` without the commands that the operator drops in a disaster recovery. An
    /// entry holds either a single command or a batch of them.
    pub(super) fn replace(&self, entry: Entry) -> Entry {
        if self.commands.is_empty() {
            return entry;
        }

        let contents = contents(&entry, self.positions);
        let dropped: Vec<bool> = contents.iter().map(|content| self.drops(content)).collect();
        if !dropped.contains(&true) {
            return entry;
        }

        // A dropped command leaves a placeholder, so that all other commands keep their positions.
        let data = match Batch::of(&entry, self.positions) {
            None => InternalEntry::skipped(),
            Some(batch) => {
                let kind = batch.kind;
                let kept: Vec<_> = batch
                    .into_commands()
                    .zip(dropped)
                    .map(|(command, is_dropped)| if is_dropped { None } else { command })
                    .collect();
                Batch::encode(kind, kept.iter().map(Option::as_ref))
            }
        };
        Entry { log_id: entry.log_id, kind: EntryKind::System, data }
    }

    /// Returns whether a command is skipped, or is a later attempt of a skipped command.
    fn drops(&self, (position, content): &(LogId, Content)) -> bool {
        if self.commands.contains(&position.index) {
            return true;
        }

        let Content::Command(SkippedKind::Session(id), _) = content else { return false };
        self.attempts.get(id).is_some_and(|first| *first <= position.index)
    }
}

const MAX_REPETITIONS: usize = 100;
