//! What keeps a leader from serving requests.

/// What keeps a leader from serving requests. A component returns it, and `leadership/step_down.rs`
/// decides whether the leader steps down.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Obstacle {
    /// A write or a read of the log has been pending for an election timeout.
    DiskStalled,
    /// Full followers cannot store the end of the leader's log. The leader can never commit in its
    /// term, so no server can serve reads. A successor replaces those entries.
    FollowersFull,
    /// A read of the log hangs.
    LogUnreadable,
    /// A ReadIndex round does not end. Reads would fail for as long as the responses to appends
    /// keep the leader in office.
    ReadsUnconfirmed,
}
