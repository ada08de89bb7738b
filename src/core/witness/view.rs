//! The state of the Raft engine, as far as the proxy of the witness needs it.

use crate::common::id::LogId;

/// What the proxy knows about its engine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct View {
    pub(crate) term: u64,
    pub(crate) leads: bool,
    pub(crate) campaigns: bool,
    /// Whether the current request for a vote is part of a leadership transfer.
    pub(crate) is_transfer: bool,
    pub(crate) knows_leader: bool,
    /// Exists if this server has applied all committed entries, and votes in neither half of the
    /// resulting membership.
    pub(crate) non_voter: Option<NonVoter>,
    /// Whether the term, the vote and the whole log are durable.
    pub(crate) is_saved: bool,
    /// The last durable entry.
    pub(crate) durable_index: u64,
    /// The index of an entry of this leader's own term: its last entry soon after its election.
    pub(crate) own_term_index: u64,
    /// The last entry that the other server has acknowledged.
    pub(crate) other_matched: u64,
    /// Whether the other server responds and acknowledges new entries. A new leader assumes so for
    /// less than an election timeout.
    pub(crate) other_works: bool,
    /// Whether the other server is healthy and lacks few entries, so that commits would continue
    /// without the witness.
    pub(crate) other_is_current: bool,
    /// Whether the other server has been healthy for a while, lacks few entries, and knows the
    /// membership.
    pub(crate) other_keeps_up: bool,
    /// Whether the other server has durably stored that the current membership is committed.
    pub(crate) other_knows_members: bool,
}

/// The log of a learner or a removed server, which may have been a voter.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NonVoter {
    pub(crate) committed: LogId,
    pub(crate) last: LogId,
    /// The last term in which this process has led.
    pub(crate) led_term: Option<u64>,
}
