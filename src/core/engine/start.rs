//! Starts the engine from recovered state.

use std::sync::Arc;

use raft::RawNode;

use super::{
    ApplyProgress, Barriers, ElectionClock, Engine, Failover, FlowControl, HealthModel, History,
    LeaderTerms, LogCache, Output, Promises, ProposedChanges, Snapshots, Writes, convert,
    take_won_term,
};
use crate::common::id::LogId;
use crate::core::Start;
use crate::core::history::decode;
use crate::storage::Recovered;

impl Engine {
    /// Starts raft-rs from the recovered state. The error describes an inconsistency in that state,
    /// on which raft-rs would panic.
    ///
    /// An entry can contain several commands, so the state machine may have stopped within one.
    /// `start.applied` is its last command, `last_begun` is the entry with that command, and
    /// `applied_index` is the last entry that it has applied completely.
    pub(in crate::core) fn start(
        start: Start<'_>,
        last_begun: LogId,
        applied_index: u64,
    ) -> Result<Self, String> {
        let Start { id, config, ticks, seed, mut recovered, snapshot, applied } = start;
        let id = id.to_raft();

        // Restore the hard state. Its vote also records whether this server has won that election.
        check_hard_state(&recovered)?;
        let won_term = take_won_term(&mut recovered.hard_state, id);

        // The stored commit index may lag, but all applied or compacted entries are committed.
        let min_commit = last_begun.index.max(recovered.base.log_id.index);
        recovered.hard_state.commit = recovered.hard_state.commit.max(min_commit);

        // Rebuild the memberships and the view of the log, which must match the state machine.
        let history = History::recover(&recovered, applied_index)?;
        let mut cache = LogCache::new(&recovered, history.current(), config);
        if cache.term_of(last_begun.index) != Some(last_begun.term) {
            return Err(format!(
                "the state machine is at {applied}, but the log has a different entry there"
            ));
        }
        if let Some(meta) = snapshot {
            let membership = decode(meta.system.clone())?;
            cache.set_snapshot(meta, &membership);
        }

        let raw_config = convert::config(id, applied_index, config, ticks);
        let raw = RawNode::new(&raw_config, cache, &convert::logger(id))
            .map_err(|error| error.to_string())?;
        let mut engine = Self {
            raw,
            output: Output::default(),
            supported_version: config.version(),
            clock: ElectionClock::new(seed, &ticks, recovered.hard_state.term),
            failover: Failover::new(config.fast_elections),
            promises: Promises::new(config, ticks),
            terms: LeaderTerms { won: won_term, ..LeaderTerms::default() },
            writes: Writes::new(recovered.last.index, Arc::clone(&config.limits)),
            barriers: Barriers::new(recovered.hard_state),
            apply: ApplyProgress::new(applied_index),
            snapshots: Snapshots::default(),
            flow: FlowControl::new(&ticks),
            history,
            changes: ProposedChanges::default(),
            health: HealthModel::new(id, config.tick, ticks.election),
            witness: None,
            stop_reason: None,
        };
        engine.health.handle_membership(engine.history.current());

        // Process the entries that are committed, but not applied yet.
        engine.collect_output();
        Ok(engine)
    }
}

/// Checks that the recovered hard state fits the recovered log.
fn check_hard_state(recovered: &Recovered) -> Result<(), String> {
    let last = recovered.last;

    // A commit index is never written before its entries (W2), so a missing entry was lost (W7).
    let commit = recovered.hard_state.commit;
    if commit > last.index {
        return Err(format!("entry {commit} is committed, but the log ends at {last}"));
    }

    let term = recovered.hard_state.term;
    if term < last.term {
        return Err(format!("the term is {term}, but the log ends at {last}"));
    }
    Ok(())
}
