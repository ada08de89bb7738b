//! What a server remembers about the leaders of recent terms.

/// The last terms in which this server has led, or has disagreed with the leader.
#[derive(Default)]
pub(super) struct LeaderTerms {
    /// The last term in which this process has led.
    pub(super) led: Option<u64>,
    /// Like `led`, but it survives a restart. Only the check for split brain may use it: the
    /// witness relies on a commit index that only the process that has led knows.
    pub(super) won: Option<u64>,
    /// The last term whose leader had other entries than this server has committed.
    pub(super) conflicting: Option<u64>,
}

impl LeaderTerms {
    /// Returns whether this server won its last election in `term`, possibly before a restart.
    pub(super) fn has_won(&self, term: u64) -> bool {
        self.won == Some(term)
    }
}
