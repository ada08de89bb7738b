//! What a server remembers about the leaders of recent terms.

/// The last terms in which this server has led, or has disagreed with the leader.
pub(super) struct LeaderTerms {
    /// The last term in which this process has led.
    led: Option<u64>,
    /// Like `led`, but it survives a restart. Only the check for split brain may use it: the
    /// witness relies on a commit index that only the process that has led knows.
    won: Option<u64>,
    /// The last term whose leader had other entries than this server has committed.
    conflicting: Option<u64>,
}

impl LeaderTerms {
    /// Starts with the term that this server has won according to its recovered hard state.
    pub(super) fn new(won: Option<u64>) -> Self {
        Self { led: None, won, conflicting: None }
    }

    pub(super) fn note_led(&mut self, term: u64) {
        self.led = Some(term);
    }

    pub(super) fn note_won(&mut self, term: u64) {
        self.won = Some(term);
    }

    pub(super) fn note_conflict(&mut self, term: u64) {
        self.conflicting = Some(term);
    }

    /// Returns the last term in which this process has led.
    pub(super) fn last_led(&self) -> Option<u64> {
        self.led
    }

    /// Returns whether this server won its last election in `term`, possibly before a restart.
    pub(super) fn has_won(&self, term: u64) -> bool {
        self.won == Some(term)
    }

    pub(super) fn has_conflict(&self, term: u64) -> bool {
        self.conflicting == Some(term)
    }
}
