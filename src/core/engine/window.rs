//! Adapts the number of appends in flight to a link that loses or reorders them.
//!
//! A follower rejects an append that has overtaken another one. The engine then forgets all appends
//! in flight, although they still fill the link, and sends a whole window again after the next
//! acknowledgement. On a slow link, each step of one entry would cost a window of messages. As in
//! TCP, a rejection therefore halves the window, and each acknowledgement adds one append. The
//! window only delays messages, so it cannot affect safety, and it is never empty.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, Raft, StateRole};

use super::LogCache;
use crate::common::id::RaftId;

/// The windows that are smaller than `Config::max_inflight_appends`, by their followers.
#[derive(Default)]
pub(super) struct Windows {
    reduced: BTreeMap<RaftId, usize>,
}

impl Windows {
    /// Adapts the number of appends that may be in flight to a follower (its window) to a response,
    /// like TCP's congestion control. `reduced` has only the windows below the maximum.
    pub(super) fn adapt(&mut self, raft: &mut Raft<LogCache>, response: &Message) {
        let may_change_window = response.reject || !self.reduced.is_empty();
        if !may_change_window || response.msg_type != MessageType::MsgAppendResponse {
            return;
        }

        // Only responses to appends that are still in flight count.
        let follower = RaftId(response.from);
        let leads_term = raft.state == StateRole::Leader && response.term == raft.term;
        let is_in_flight = raft.prs().get(follower.0).is_some_and(|progress| {
            progress.state == ProgressState::Replicate && response.index > progress.matched
        });
        if !leads_term || !is_in_flight {
            return;
        }

        // A rejection halves the window, and an acknowledgement adds one append.
        let old_size = self.reduced.remove(&follower).unwrap_or(raft.max_inflight);
        let new_size = if response.reject { old_size.div_ceil(2) } else { old_size + 1 };
        if new_size < raft.max_inflight {
            self.reduced.insert(follower, new_size);
        }
        raft.adjust_max_inflight_msgs(follower.0, new_size.min(raft.max_inflight));
    }

    /// Forgets removed followers, and restores all windows if this server no longer leads.
    pub(super) fn tick(&mut self, raft: &mut Raft<LogCache>) {
        if raft.state == StateRole::Leader {
            self.reduced.retain(|follower, _| raft.prs().get(follower.0).is_some());
            return;
        }

        while let Some((follower, _)) = self.reduced.pop_first() {
            raft.adjust_max_inflight_msgs(follower.0, raft.max_inflight);
        }
    }
}
