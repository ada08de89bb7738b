//! A model of each server's durable log. It is updated when a batch is written and acknowledged,
//! and compared with the recovered log after a restart.

use std::collections::VecDeque;

use kontiki::storage::{Entry, HardState, Recovered, WriteBatch};
use kontiki::{LogId, NodeId};

use super::{Checker, Invariant, ORIGIN, State, hash};
use crate::log_files::Window;

/// The durable log of one server.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) base: LogId,
    /// A hash of the log up to the base, if it is known.
    base_prefix: Option<u64>,
    entries: VecDeque<Slot>,
    pub(super) term: u64,
    pub(super) vote: u64,
    pub(super) commit: u64,
    /// Acknowledged batches that were not synced.
    unsynced: Vec<WriteBatch>,
    /// The batch that is being written.
    in_flight: Option<WriteBatch>,
    /// For the newest writes: the log before each one, and the watermark at its end.
    recent: VecDeque<(Summary, u64)>,
    /// What a start has found after a loss that Guarantees admits. The next start finds it again,
    /// although the other groups of a host have moved the watermark in between.
    admitted: Option<Summary>,
}

/// The two ends of a log, and its hard state.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Summary {
    base: LogId,
    last_index: u64,
    last_term: Option<u64>,
    term: u64,
    vote: u64,
    commit: u64,
}

/// What the model keeps of an entry.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Slot {
    term: u64,
    hash: u64,
    is_change: bool,
    /// A hash of the log up to this entry, if it is known.
    prefix: Option<u64>,
}

impl Disk {
    /// Returns the model of the log that a server has read at its start.
    fn from_recovered(
        id: NodeId,
        recovered: &Recovered,
        entries: &[Entry],
        prefix_of: impl Fn(LogId) -> Option<u64>,
    ) -> Self {
        let base = recovered.base.log_id;
        let mut disk = Self { base, base_prefix: prefix_of(base), ..Self::default() };
        let batch = WriteBatch {
            entries: entries.to_vec(),
            hard_state: Some(with_real_vote(recovered.hard_state, id)),
            ..WriteBatch::default()
        };
        disk.apply(&batch, prefix_of);
        disk
    }

    pub(super) fn last(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    /// Returns whether a batch is being written.
    pub(super) fn is_writing(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.slot_at(index).map(|slot| slot.term)
    }

    pub(super) fn has_change_at(&self, index: u64) -> bool {
        self.slot_at(index).is_some_and(|slot| slot.is_change)
    }

    fn prefix_at(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            return self.base_prefix;
        }
        self.slot_at(index)?.prefix
    }

    fn slot_at(&self, index: u64) -> Option<&Slot> {
        let offset = index.checked_sub(self.base.index + 1)?;
        self.entries.get(usize::try_from(offset).ok()?)
    }

    /// Returns whether the log has the entry `at`, or a snapshot that includes it.
    pub(super) fn holds(&self, at: LogId) -> bool {
        at.index <= self.base.index || self.term_at(at.index) == Some(at.term)
    }

    /// Applies a write to this model of a log, whose entries start after the position `base`.
    ///
    /// To compare logs, the model keeps a hash of the log's prefix up to each entry. If this log
    /// lacks the earlier entries, `prefix_of` looks up the hash that the checker has recorded.
    fn apply(&mut self, batch: &WriteBatch, prefix_of: impl Fn(LogId) -> Option<u64>) {
        // A snapshot replaces the whole log.
        if let Some(base) = &batch.reset_to {
            self.entries.clear();
            self.base = base.log_id;
            self.base_prefix = prefix_of(base.log_id);
        }

        // Log compaction drops the entries up to the new base.
        if let Some(base) = &batch.compact_to {
            let local_hash = self.prefix_at(base.log_id.index);
            let distance = base.log_id.index.saturating_sub(self.base.index);
            let compacted_len =
                usize::try_from(distance).unwrap_or(usize::MAX).min(self.entries.len());
            self.entries.drain(..compacted_len);
            self.base = base.log_id;
            self.base_prefix = local_hash.or_else(|| prefix_of(base.log_id));
        }

        // New entries replace all entries from their first index on.
        if let Some(first) = batch.entries.first() {
            let kept_len = first.log_id().index.saturating_sub(self.base.index + 1);
            self.entries.truncate(usize::try_from(kept_len).unwrap_or(usize::MAX));
        }
        for entry in &batch.entries {
            let slot = self.next_slot(entry, &prefix_of);
            self.entries.push_back(slot);
        }

        if let Some(state) = &batch.hard_state {
            self.set_hard_state(*state);
        }
    }

    fn next_slot(&self, entry: &Entry, prefix_of: impl Fn(LogId) -> Option<u64>) -> Slot {
        let entry_hash = hash(hash(0, &entry.head()), entry.payload());
        let before = self.entries.back().map_or(self.base_prefix, |slot| slot.prefix);
        let prefix = before.map(|before| hash(before, &entry_hash.to_le_bytes()));
        let prefix = prefix.or_else(|| prefix_of(entry.log_id()));
        Slot { term: entry.log_id().term, hash: entry_hash, is_change: entry.is_change(), prefix }
    }

    fn set_hard_state(&mut self, state: HardState) {
        (self.term, self.vote, self.commit) = numbers(state);
    }

    /// Returns the term and the vote of the last write, even if it was not acknowledged.
    fn last_vote(&self) -> (u64, u64) {
        let written = self.unsynced.iter().chain(&self.in_flight);
        let last = written.filter_map(|batch| batch.hard_state).last().map(numbers);
        last.map_or((self.term, self.vote), |(term, vote, _)| (term, vote))
    }

    /// Returns the indexes of membership changes after `index` that the log will have when `batch`
    /// is written.
    fn changes_behind(&self, index: u64, batch: &WriteBatch) -> Vec<u64> {
        let end = batch.entries.first().map_or(u64::MAX, |entry| entry.log_id().index);
        let kept = (self.base.index + 1..).zip(&self.entries).filter(|(_, slot)| slot.is_change);
        let kept = kept.map(|(at, _)| at).filter(|at| (index + 1..end).contains(at));
        let new = batch.entries.iter().filter(|entry| entry.is_change());
        let new = new.map(|entry| entry.log_id().index).filter(|&at| at > index);
        kept.chain(new).collect()
    }

    /// Returns this log with as many of its writes without an fsync as make it equal to `target`,
    /// or with all of them if it never becomes equal.
    fn replay_until(&self, target: &Self, prefix_of: impl Fn(LogId) -> Option<u64>) -> Self {
        let mut log = self.clone();
        for batch in self.unsynced.iter().chain(&self.in_flight) {
            if log.same_as(target) {
                break;
            }
            log.apply(batch, &prefix_of);
        }
        log
    }

    fn same_as(&self, recovered: &Self) -> bool {
        let hashes = |disk: &Self| disk.entries.iter().map(|slot| slot.hash).collect::<Vec<_>>();
        let heads = |disk: &Self| (disk.base, disk.term, disk.vote, disk.commit);
        heads(self) == heads(recovered) && hashes(self) == hashes(recovered)
    }

    fn summary(&self) -> Summary {
        Summary {
            base: self.base,
            last_index: self.last(),
            last_term: self.term_at(self.last()),
            term: self.term,
            vote: self.vote,
            commit: self.commit,
        }
    }

    /// Returns whether `recovered` is this log without its newest writes, all within `window`.
    fn may_become(&self, recovered: &Self, window: Window) -> bool {
        let newest = self.recent.iter().rev().take(window.max_writes);
        let mut unproven = newest.take_while(|(_, watermark)| *watermark >= window.min_watermark);
        unproven.any(|(before, _)| *before == recovered.summary())
            || self.admitted == Some(recovered.summary())
    }

    fn describe(&self) -> String {
        let Self { base, term, vote, commit, .. } = self;
        format!("base {base} last {} term {term} vote {vote} commit {commit}", self.last())
    }
}

impl Checker {
    /// Checks a write that server `id` begins on its log, and records it as in flight.
    pub(crate) fn write_begun(&self, id: NodeId, batch: &WriteBatch) {
        let mut state = self.lock();
        state.note(|| format!("server {id} begins to write {}", describe(batch)));

        // A leader stores a marker in place of its vote for itself. The checks need the vote.
        let hard_state = batch.hard_state.map(|stored| with_real_vote(stored, id));
        let batch = &WriteBatch { hard_state, ..batch.clone() };
        state.check_cluster(id, batch);
        state.check_hard_state(id, batch);
        state.check_pending_changes(id, batch);
        state.record_entries(batch);
        state.check_time_entries(id, batch);
        state.check_compaction(id, batch);
        state.check_log_precedes_checkpoint(id, batch);

        let disk = state.disks.entry(id).or_default();
        let last = disk.last();
        disk.in_flight = Some(batch.clone());
        if batch.reset_to.is_some() {
            state.snapshot_started(id);
        }
        state.record_write_situations(batch, last);

        let changes = batch.entries.iter().filter(|entry| entry.is_change());
        state.changes.extend(changes.map(|entry| entry.log_id().index));
    }

    /// Records that the log store has completed the write in flight. If `synced`, the write must
    /// survive a crash from now on.
    ///
    /// `watermark` is the number of the last record that the log files show as fsynced, or `None`
    /// if the log is not stored in files.
    pub(crate) fn write_done(&self, id: NodeId, synced: bool, watermark: Option<u64>) {
        let mut state = self.lock();
        let state = &mut *state;
        state.note(|| format!("server {id} has written{}", if synced { "" } else { ", no sync" }));
        let Some(disk) = state.disks.get_mut(&id) else { return };
        let Some(batch) = disk.in_flight.take() else { return };
        if !synced {
            disk.unsynced.push(batch);
            return;
        }

        // The fsync also makes the earlier writes durable.
        let mut batches = std::mem::take(&mut disk.unsynced);
        batches.push(batch);
        let log_before = disk.summary();
        for batch in &batches {
            disk.apply(batch, |log_id| prefix_of(&state.prefixes, log_id));
        }

        // If this write is corrupted later, the next start may drop it as a torn write. Remember
        // the log without it, to recognize that outcome. The watermark will tell whether the write
        // was recent enough for such a loss.
        if let Some(watermark) = watermark
            && log_before != disk.summary()
        {
            let excess = disk.recent.len().saturating_sub(MAX_RECENT_WRITES);
            disk.recent.drain(..excess);
            disk.recent.push_back((log_before, watermark));
        }

        let commit = disk.commit;
        let last = disk.last();
        state.check_log_matching(id, &batches);
        // The write may commit the entry after which command positions differ from entry indexes.
        state.learn_position_mapping(id);
        state.check(Invariant::IndexesInOrder, commit <= last, || {
            format!("server {id} stored commit {commit}, but its log ends at {last}")
        });
    }

    /// Compares the log that server `id` has read at its start with the checker's model of its
    /// disk. The log must contain all fsynced writes. Each later write must be whole or absent.
    ///
    /// One loss is tolerated: a log store cannot tell corruption of its newest writes from a torn
    /// write, and drops them. `window` says which writes are that new. Any other difference is
    /// recorded as a violation.
    ///
    /// Returns whether the server may start, which is `false` only after the tolerated loss.
    pub(crate) fn recovered(
        &self,
        id: NodeId,
        recovered: &Recovered,
        entries: &[Entry],
        window: Window,
    ) -> bool {
        let mut state = self.lock();
        let state = &mut *state;
        if recovered.dropped_bytes > 0 {
            state.sometimes("a torn write was dropped");
        }

        // Writes without an fsync may have survived, so replay them until the model matches.
        let prefix_hash = |log_id| prefix_of(&state.prefixes, log_id);
        let mut actual = Disk::from_recovered(id, recovered, entries, prefix_hash);
        let model = state.disks.entry(id).or_default();
        let expected = model.replay_until(&actual, prefix_hash);
        let is_as_expected = expected.same_as(&actual);

        // The recovered log becomes the model, and inherits the old model's list of recent writes.
        let old_model = state.replace_disk_model(id, &mut actual, is_as_expected);

        let is_corrupt = state.damaged.contains(&id);
        if is_corrupt && !is_as_expected && old_model.may_become(&actual, window) {
            state.sometimes("damage at the end looked like a torn write");
            state.excuse(Invariant::DamageFound, "it looked like a torn write");
            // Put the old model back: a leader may still count acknowledgements of the lost entries
            // that are in the network. `admitted` tolerates the same loss at the next start.
            state.disks.insert(id, Disk { admitted: Some(actual.summary()), ..old_model });
            return false;
        }

        let invariant = state.invariant_for_mismatch(id, &expected, &actual);
        state.check(invariant, is_as_expected, || {
            let written = old_model.describe();
            format!("server {id} has written {written}, but recovered {}", actual.describe())
        });
        true
    }

    /// Records that synced data on the disk of a server was damaged.
    pub(crate) fn damaged(&self, id: NodeId) {
        self.lock().damaged.insert(id);
    }

    /// Records that a server has reported that it has healed its disk.
    pub(crate) fn healed(&self, id: NodeId) {
        self.lock().damaged.remove(&id);
    }

    /// Returns the sum of the last indexes on all disks.
    pub(crate) fn stored_entries(&self) -> u64 {
        self.lock().disks.values().map(Disk::last).sum()
    }

    pub(crate) fn has_log(&self, id: NodeId) -> bool {
        self.lock().disks.get(&id).is_some_and(|disk| disk.last() > 0)
    }

    /// Returns whether a server has begun a write that was never acknowledged.
    pub(crate) fn is_writing(&self, id: NodeId) -> bool {
        self.lock().disks.get(&id).is_some_and(Disk::is_writing)
    }

    /// Returns whether an entry of the write that was never acknowledged contains `bytes`.
    pub(crate) fn torn_write_contains(&self, id: NodeId, bytes: &[u8]) -> bool {
        let state = self.lock();
        let torn = state.disks.get(&id).and_then(|disk| disk.in_flight.as_ref());
        let mut entries = torn.into_iter().flat_map(|batch| &batch.entries);
        entries.any(|entry| entry.payload().windows(bytes.len()).any(|part| part == bytes))
    }

    pub(crate) fn is_damaged(&self, id: NodeId) -> bool {
        self.lock().damaged.contains(&id)
    }
}

impl State {
    /// Returns the invariant that server `id` violates if its recovered log is not the expected
    /// one.
    fn invariant_for_mismatch(&self, id: NodeId, expected: &Disk, actual: &Disk) -> Invariant {
        let has_lost_vote = (actual.term, actual.vote) < (expected.term, expected.vote);
        if self.damaged.contains(&id) {
            Invariant::DamageFound
        } else if has_lost_vote {
            Invariant::VoteDurable
        } else {
            Invariant::DurableBeforeAck
        }
    }

    /// Makes the recovered log `actual` the model of the disk of server `id`, and returns the old
    /// model. `actual` inherits the list of recent writes.
    ///
    /// `is_valid` is true if `actual` equals the old model, possibly with writes that had no fsync.
    fn replace_disk_model(&mut self, id: NodeId, actual: &mut Disk, is_valid: bool) -> Disk {
        let model = self.disks.entry(id).or_default();
        let has_unsynced_survived = is_valid && !model.same_as(actual);

        actual.recent.clone_from(&model.recent);
        if has_unsynced_survived {
            // Later corruption may still drop this write. The start has fsynced the watermark that
            // proves the write, but the watermark may become corrupt, too, so record it as 0.
            actual.recent.push_back((model.summary(), 0));
        }
        let old_model = std::mem::replace(model, actual.clone());
        self.record_recovery(id, actual);

        if has_unsynced_survived {
            self.sometimes("an unacknowledged write survived");
        } else if old_model.is_writing() || !old_model.unsynced.is_empty() {
            self.sometimes("a crash lost an unacknowledged write");
        }
        old_model
    }

    /// Returns the commit index after a clean end of the process, which keeps all written data.
    /// Returns `None` if the server is still writing.
    pub(super) fn sync_model(&mut self, id: NodeId) -> Option<u64> {
        let prefixes = &self.prefixes;
        let disk = self.disks.entry(id).or_default();
        if disk.is_writing() {
            return None;
        }
        for batch in std::mem::take(&mut disk.unsynced) {
            disk.apply(&batch, |log_id| prefix_of(prefixes, log_id));
        }
        Some(disk.commit)
    }

    /// Records the commit index with which a server starts.
    fn record_recovery(&mut self, id: NodeId, disk: &Disk) {
        self.learn_position_mapping(id);
        // No status after this start may have a lower commit index.
        let commit = self.position(disk.commit);
        self.indexes.insert(id, [commit, 0, 0]);
        self.note(|| format!("server {id} has recovered {}", disk.describe()));
    }

    /// Counts the rare situations that a write covers, for the simulator's coverage report.
    /// `last_index` is the end of the log before the write.
    fn record_write_situations(&mut self, batch: &WriteBatch, last_index: u64) {
        if batch.entries.first().is_some_and(|first| first.log_id().index < last_index) {
            self.sometimes("more than one entry was replaced");
        }

        if let Some(base) = &batch.reset_to {
            // A reset to index 1 only creates the log of a new cluster.
            if base.log_id.index > 1 {
                self.sometimes("a snapshot replaced a log");
                let newest_membership = self.memberships.range(..=base.log_id.index).next_back();
                if newest_membership.is_some_and(|(_, membership)| membership.is_joint()) {
                    self.sometimes("a snapshot of a joint configuration was installed");
                }
            }
            if base.log_id.index < last_index {
                self.sometimes("a snapshot replaced a longer log");
            }
        }

        if let Some(base) = &batch.compact_to {
            self.sometimes("a log was compacted");
            if base.log_id.index == last_index {
                self.sometimes("a log was compacted to its end");
            }
        }
    }

    /// Checks that the log up to each newly durable entry equals all other logs with this entry.
    fn check_log_matching(&mut self, id: NodeId, batches: &[WriteBatch]) {
        let disk = &self.disks[&id];
        let mut first_mismatch = None;
        for entry in batches.iter().flat_map(|batch| &batch.entries) {
            let log_id = entry.log_id();
            // A later batch may have replaced or removed the entry.
            if disk.term_at(log_id.index) != Some(log_id.term) {
                continue;
            }
            let Some(prefix) = disk.prefix_at(log_id.index) else { continue };

            let known = *self.prefixes.entry((log_id.index, log_id.term)).or_insert(prefix);
            self.counts.checks += 1;
            if known != prefix {
                first_mismatch.get_or_insert(log_id);
            }
        }

        self.checks(Invariant::LogMatching);
        if let Some(log_id) = first_mismatch {
            let what = format!("the log of server {id} before {log_id} differs from other logs");
            self.violated(Invariant::LogMatching, what);
        }
    }

    /// Checks that the term of a server does not decrease, and that it votes only once in a term.
    fn check_hard_state(&mut self, id: NodeId, batch: &WriteBatch) {
        let Some((term, vote, commit)) = batch.hard_state.map(numbers) else { return };
        let (old_term, old_vote) = self.disks.entry(id).or_default().last_vote();

        // A server that stops with `DataLoss` stores the reason as its vote, and elects no server.
        let is_stop_reason = vote.to_le_bytes().starts_with(b"KTK");
        let may_vote = old_vote == 0 || vote == old_vote || is_stop_reason;
        let follows = term > old_term || (term == old_term && may_vote);
        self.check(Invariant::VoteDurable, follows, || {
            format!(
                "server {id} writes term {term} vote {vote:016x} after term {old_term} vote \
                 {old_vote:016x}"
            )
        });

        self.commit_announced(id, term, commit);
    }

    /// Checks that a log has at most one uncommitted membership change.
    fn check_pending_changes(&mut self, id: NodeId, batch: &WriteBatch) {
        if !batch.entries.iter().any(Entry::is_change) {
            return;
        }
        let committed = self.announced_commit.max(self.entry_index_of(self.committed()));
        let pending = self.disks.entry(id).or_default().changes_behind(committed, batch);
        self.check(Invariant::MembershipSafety, pending.len() <= 1, || {
            format!(
                "the log of server {id} has membership changes at {pending:?}, but only \
                 {committed} is committed"
            )
        });
    }
}

/// Describes a write for the trace.
fn describe(batch: &WriteBatch) -> String {
    let mut parts = Vec::new();
    if let Some(base) = &batch.reset_to {
        parts.push(format!("reset to={}", base.log_id));
    }
    if let Some(base) = &batch.compact_to {
        parts.push(format!("compact to={}", base.log_id));
    }

    if let (Some(first), Some(last)) = (batch.entries.first(), batch.entries.last()) {
        parts.push(format!("entries {}..={}", first.log_id(), last.log_id()));
    }
    if batch.entries.iter().any(Entry::is_change) {
        parts.push("with a membership change".to_owned());
    }
    if let Some((term, vote, commit)) = batch.hard_state.map(numbers) {
        parts.push(format!("term={term} vote={vote} commit={commit}"));
    }
    parts.join(" ")
}

/// Turns the mark of a won election into the vote of the server for itself.
fn with_real_vote(state: HardState, id: NodeId) -> HardState {
    match numbers(state) {
        (term, vote, commit) if vote.to_le_bytes() == *b"KTKLEADS" => {
            HardState::new(term, Some(id), commit)
        }
        _ => state,
    }
}

/// Returns the term, the vote and the commit index.
fn numbers(state: HardState) -> (u64, u64, u64) {
    let encoded = state.encode();
    let number = |offset: usize| {
        encoded[offset..offset + 8].iter().rev().fold(0, |n, &byte| (n << 8) | u64::from(byte))
    };
    (number(0), number(8), number(16))
}

fn prefix_of(prefixes: &std::collections::BTreeMap<(u64, u64), u64>, at: LogId) -> Option<u64> {
    if at == ORIGIN || at == LogId::default() {
        return Some(0);
    }
    prefixes.get(&(at.index, at.term)).copied()
}

/// More writes than fit in the segments of a run.
const MAX_RECENT_WRITES: usize = 4_096;
