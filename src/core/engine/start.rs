//! Starts the engine from recovered state.

use std::sync::Arc;

use raft::RawNode;

use super::{
    ElectionBackoff, Engine, Failover, HealthModel, History, LogCache, Output, Probes, Promises,
    Windows, Writes, convert, take_won_term,
};
use crate::common::id::{LogId, RaftId};
use crate::core::Start;
use crate::core::history::decode;

impl Engine {
    /// Checks the recovered state for inconsistencies on which raft-rs would panic, and starts it.
    /// The state machine has begun the entry `state`, and completed the one at `applied`.
    pub(crate) fn start(start: Start<'_>, state: LogId, applied: u64) -> Result<Self, String> {
        let Start { id, config, ticks, seed, mut recovered, snapshot, applied: at } = start;
        let (id, base, last) = (id.to_raft(), recovered.base.log_id, recovered.last);
        // W7, W2: no entry that was known to be committed may be missing.
        let commit = recovered.hard_state.commit;
        if commit > last.index {
            return Err(format!("entry {commit} is committed, but the log ends at {last}"));
        }
        let won_term = take_won_term(&mut recovered.hard_state, id);
        let (term, vote) = (recovered.hard_state.term, recovered.hard_state.vote);
        if term < last.term {
            return Err(format!("the term is {term}, but the log ends at {last}"));
        }
        recovered.hard_state.commit = commit.max(state.index).max(base.index);
        let history = History::recover(&recovered, applied)?;
        let mut cache = LogCache::new(&recovered, history.current(), config);
        if cache.term_of(state.index) != Some(state.term) {
            return Err(format!(
                "the state machine is at {at}, but the log has a different entry there"
            ));
        }
        if let Some(meta) = snapshot {
            let membership = decode(meta.system.clone())?;
            cache.set_snapshot(meta, &membership);
        }
        let raw_config = convert::config(id, applied, config, ticks);
        let raw = RawNode::new(&raw_config, cache, &convert::logger(id));
        let mut engine = Self {
            raw: raw.map_err(|error| error.to_string())?,
            output: Output::default(),
            supported_version: config.version(),
            seed,
            election_ticks: ticks.election,
            attempt: 0,
            paused_ticks: 0,
            backoff: ElectionBackoff::new(term),
            failover: Failover::new(config.fast_elections),
            head_start: None,
            is_campaign_held: false,
            led_term: 0,
            won_term,
            history,
            writes: Writes::new(last.index, Arc::clone(&config.limits)),
            durable: 0,
            vote: (term, RaftId::new(vote)),
            vote_barrier: 0,
            truncate_barrier: 0,
            change_barrier: 0,
            batches_barrier: 0,
            applied,
            ready_to_apply: applied,
            announced: 0,
            probes: Probes::new(&ticks),
            windows: Windows::new(),
            conflict_term: 0,
            health: HealthModel::new(id, config.tick, ticks.election),
            promises: Promises::new(config, ticks),
            witness: None,
            outdated_snapshot_sends: Vec::new(),
            pending_change: None,
            changes_done: Vec::new(),
            staged_snapshot: None,
            installing: None,
            stop_reason: None,
        };
        engine.health.handle_membership(engine.history.current());
        engine.guarded(|_| {});
        Ok(engine)
    }
}
