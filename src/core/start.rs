//! Starts the core from recovered state.

use std::collections::BTreeMap;
use std::sync::Arc;

use raft::RawNode;

use super::commit_index::CommitIndex;
use super::confirmations::Confirmations;
use super::contacts::Contacts;
use super::promises::Promises;
use super::{Core, History, LogCache, Probes, Writes, engine};
use crate::common::id::{LogId, NodeId};
use crate::common::position::Positions;
use crate::config::{Config, Ticks};
use crate::membership::{ChangeRecord, Membership};
use crate::storage::{Recovered, SnapshotMeta};

/// The state and the configuration from which a node starts.
pub(crate) struct Start<'a> {
    pub(crate) id: NodeId,
    pub(crate) config: &'a Config,
    pub(crate) ticks: Ticks,
    pub(crate) seed: u64,
    pub(crate) recovered: Recovered,
    /// The newest snapshot. `None` for an uninitialized node.
    pub(crate) snapshot: Option<SnapshotMeta>,
    /// The last position that the state machine has applied or restored from a snapshot. The node
    /// applies the commands after it, even if they are in the same entry.
    pub(crate) applied: LogId,
}

impl Core {
    /// Checks the recovered state for inconsistencies on which the engine would panic, and starts
    /// the engine.
    ///
    /// The error describes an inconsistency in the recovered state.
    pub(crate) fn start(start: Start<'_>) -> Result<Self, String> {
        let Start { id, config, ticks, seed, mut recovered, snapshot, applied } = start;
        let (base, last) = (recovered.base.log_id, recovered.last);
        let positions = committed_membership(&recovered, snapshot.as_ref())?.positions();
        let state = positions.entry_id(applied);
        if state.index > last.index {
            let last = positions.of_id(last);
            return Err(format!("the state machine is at {applied}, but the log ends at {last}"));
        }
        // An entry of which the state has only a part does not count as applied.
        let is_complete = positions.of_id(state) == applied;
        let applied_index = if is_complete { state.index } else { state.index - 1 };
        if applied_index < base.index {
            let base = positions.of_id(base);
            return Err(format!("the state machine is at {applied}, but the log begins at {base}"));
        }
        // W7, W2: no entry that was known to be committed may be missing.
        let commit = recovered.hard_state.commit;
        if commit > last.index {
            return Err(format!("entry {commit} is committed, but the log ends at {last}"));
        }
        if recovered.hard_state.term < last.term {
            return Err(format!(
                "the term is {}, but the log ends at {last}",
                recovered.hard_state.term
            ));
        }
        recovered.hard_state.commit = commit.max(state.index).max(base.index);
        let history = memberships(&recovered, applied_index)?;
        let mut cache = LogCache::new(&recovered, history.current(), config);
        if cache.term_of(state.index) != Some(state.term) {
            return Err(format!(
                "the state machine is at {applied}, but the log has a different entry there"
            ));
        }
        let term = cache.term_of(applied_index).expect("the entry is in the log");
        let applied = LogId { term, index: applied_index };
        if let Some(meta) = snapshot {
            let membership = decode(meta.system.clone())?;
            cache.set_snapshot(meta, &membership);
        }
        let raft_id = id.raft_id();
        let engine_config = engine::config(raft_id, applied.index, config, ticks);
        let raw = RawNode::new(&engine_config, cache, &engine::logger(raft_id))
            .map_err(|error| error.to_string())?;
        let mut node = Self::from_parts(raw, history, config, seed, ticks, applied, last.index);
        node.positions = positions;
        node.vote = (recovered.hard_state.term, recovered.hard_state.vote);
        node.guarded(|_| {});
        Ok(node)
    }

    fn from_parts(
        raw: RawNode<LogCache>,
        history: History,
        config: &Config,
        seed: u64,
        ticks: Ticks,
        applied: LogId,
        last: u64,
    ) -> Self {
        Self {
            raw,
            limits: Arc::clone(&config.limits),
            supported_version: config.version(),
            seed,
            election_ticks: ticks.election,
            attempt: 0,
            paused_ticks: 0,
            history,
            positions: Positions::default(),
            writes: Writes::new(last, Arc::clone(&config.limits)),
            durable: 0,
            vote: (0, 0),
            vote_barrier: 0,
            truncate_barrier: 0,
            change_barrier: 0,
            batches_barrier: 0,
            applying: applied.index,
            applied,
            ready_to_apply: applied.index,
            sends: Vec::new(),
            probes: Probes::new(&ticks),
            commit_index: CommitIndex::default(),
            confirmations: Confirmations::default(),
            conflict_term: 0,
            contacts: Contacts::default(),
            promises: Promises::new(config, ticks),
            snapshot_sends: Vec::new(),
            catching_up: BTreeMap::new(),
            max_trailing_bytes: config.max_trailing_bytes,
            outdated_snapshot_sends: Vec::new(),
            read_states: Vec::new(),
            pending_change: None,
            changes_done: Vec::new(),
            staged_snapshot: None,
            installing: None,
            malformed: 0,
            stop_reason: None,
        }
    }
}

/// Returns the membership of a log after the entry at `index`, or after the last one if the log is
/// shorter.
pub(crate) fn membership_at(recovered: &Recovered, index: u64) -> Result<Membership, String> {
    Ok(memberships(recovered, index)?.current().clone())
}

/// Returns the newest membership that is known to be committed. `snapshot` is the newest snapshot.
///
/// All entries in a snapshot are committed, but the log may not have stored this yet: if it already
/// has the last entry of a received snapshot, it is not replaced.
pub(crate) fn committed_membership(
    recovered: &Recovered,
    snapshot: Option<&SnapshotMeta>,
) -> Result<Membership, String> {
    let stored = membership_at(recovered, recovered.hard_state.commit)?;
    let received = snapshot.map(|meta| decode(meta.system.clone())).transpose()?;
    Ok(received.filter(|received| received.index > stored.index).unwrap_or(stored))
}

/// Returns the memberships of a log up to the index `last`.
fn memberships(recovered: &Recovered, last: u64) -> Result<History, String> {
    let base = decode(recovered.base.system.clone())?;
    let mut history = History::new(recovered.base.log_id.index, base);
    for entry in recovered.changes.iter().take_while(|entry| entry.log_id.index <= last) {
        let record = if entry.data.is_empty() {
            None
        } else {
            Some(ChangeRecord::decode(entry.data.clone()).map_err(|e| e.to_string())?)
        };
        if let Some(after) = history.current().after(record.as_ref(), entry.log_id.index) {
            history.push(entry.log_id.index, after);
        }
    }
    Ok(history)
}

fn decode(system: bytes::Bytes) -> Result<Membership, String> {
    let uninitialized = system.is_empty();
    let membership = Membership::decode(system)
        .map_err(|error| format!("the stored membership is unreadable: {error}"))?;
    match uninitialized || membership.is_valid() {
        true => Ok(membership),
        false => Err(format!("the stored membership is invalid: {membership:?}")),
    }
}
