//! The state of a log apart from its entries.

use crate::storage::{Base, HardState, Identity, WriteBatch};

/// The state that each new segment repeats at its start, so that older segments can be removed.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Metadata {
    pub(crate) identity: Option<Identity>,
    pub(crate) base: Base,
    pub(crate) hard_state: HardState,
}

impl Metadata {
    pub(crate) fn apply(&mut self, batch: &WriteBatch) {
        self.identity = batch.identity.or(self.identity);
        for base in [&batch.reset_to, &batch.compact_to].into_iter().flatten() {
            self.base = base.clone();
        }
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
    }

    pub(crate) fn batch(&self) -> WriteBatch {
        WriteBatch {
            identity: self.identity,
            compact_to: Some(self.base.clone()),
            hard_state: Some(self.hard_state),
            sync: true,
            ..WriteBatch::default()
        }
    }
}
