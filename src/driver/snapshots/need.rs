//! The reasons to take a snapshot earlier or later than the schedule says.

/// Whether a snapshot is needed now, apart from the schedule.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum SnapshotNeed {
    /// The log should be compacted, as soon as the minimum interval has passed.
    Due,
    /// Another server is receiving the newest snapshot. A newer one would replace it, and waits
    /// until the log has grown by this size.
    Postponed(u64),
    /// A snapshot is needed at once, for example because a caller waits for it.
    Requested,
    /// The schedule alone decides.
    Usual,
}
