//! Adapts the number of appends in flight to a link that loses or reorders them.
//!
//! A follower rejects an append that has overtaken another one. The engine then forgets all appends
//! in flight, although they still fill the link, and sends a whole window again after the next
//! acknowledgement. On a slow link, each step of one entry would cost a window of messages. As in
//! TCP, a rejection therefore halves the window, and each acknowledgement adds one append. The
//! window only delays messages, so it cannot affect safety, and it is never empty.

use std::collections::BTreeMap;

use raft::ProgressState;
use raft::eraftpb::{Message, MessageType};

use super::Engine;
use crate::common::id::RaftId;

/// The windows that are smaller than `Config::max_inflight_appends`, by their followers.
pub(super) type Windows = BTreeMap<RaftId, usize>;

impl Engine {
    /// Adapts the window of a follower to its response, before the engine sends further appends.
    pub(super) fn adapt_window(&mut self, response: &Message) {
        let is_relevant = response.reject || !self.windows.is_empty();
        if !is_relevant || response.msg_type != MessageType::MsgAppendResponse {
            return;
        }
        let (is_leader, raft) = (self.is_leader(), &mut self.raw.raft);
        let is_new = raft.prs().get(response.from).is_some_and(|progress| {
            progress.state == ProgressState::Replicate && response.index > progress.matched
        });
        if !is_leader || response.term != raft.term || !is_new {
            return;
        }
        let old = self.windows.remove(&RaftId(response.from)).unwrap_or(raft.max_inflight);
        let new = if response.reject { old.div_ceil(2) } else { old + 1 }.min(raft.max_inflight);
        if new < raft.max_inflight {
            self.windows.insert(RaftId(response.from), new);
        }
        raft.adjust_max_inflight_msgs(response.from, new);
    }

    /// Restores all windows if this server no longer leads, and forgets removed followers.
    pub(super) fn reset_windows(&mut self) {
        let (is_leader, raft) = (self.is_leader(), &mut self.raw.raft);
        self.windows.retain(|&peer, _| {
            if !is_leader {
                raft.adjust_max_inflight_msgs(peer.0, raft.max_inflight);
            }
            is_leader && raft.prs().get(peer.0).is_some()
        });
    }
}
