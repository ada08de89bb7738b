//! Checks which commands are envelopes.

use std::collections::{BTreeMap, BTreeSet};

use kontiki::storage::Entry;
use kontiki::{LogId, NodeId};

use super::positions::version_after;
use super::{Checker, Invariant};
use crate::features::companions::VERSIONS;

#[derive(Default)]
pub(super) struct Envelopes {
    /// Indexes and terms of the changes whose membership permits envelopes, committed or not.
    activations: BTreeSet<(u64, u64)>,
    /// Whether each applied command is an envelope, by position.
    applied: BTreeMap<u64, bool>,
}

impl Envelopes {
    /// Records an entry that a server writes.
    pub(super) fn follow(&mut self, entry: &Entry) {
        if entry.is_change() && version_after(entry).is_some_and(|new| VERSIONS.contains(&new)) {
            self.activations.insert((entry.log_id().index, entry.log_id().term));
        }
    }
}

impl Checker {
    /// Checks whether server `id` rightly applies the command at `at` as a plain command or as an
    /// envelope, which is a command with values that its proposer has added.
    ///
    /// All servers must make the same choice. Envelopes are permitted only after a membership
    /// change has activated the data version that introduces them.
    pub(crate) fn check_method(&self, id: NodeId, at: LogId, is_envelope: bool) {
        let mut state = self.lock();
        let applied = &mut state.envelopes.applied;
        let follows_envelope =
            applied.range(..at.index).next_back().is_some_and(|(_, was_envelope)| *was_envelope);
        let first_choice = *applied.entry(at.index).or_insert(is_envelope);
        state.check(Invariant::EnvelopesAgree, first_choice == is_envelope, || {
            format!("server {id} applies {at} with another method than the first server")
        });

        if !is_envelope {
            if follows_envelope {
                state.sometimes("a command without an envelope followed an envelope");
            }
            return;
        }
        state.sometimes("an envelope was applied");

        // An activation is committed if it precedes the applied command in this server's log.
        let is_committed = |&(index, term): &(u64, u64)| {
            state.disks.get(&id).is_some_and(|disk| disk.holds(LogId { term, index }))
        };
        let mut earlier_activations =
            state.envelopes.activations.range(..(state.entry_index_of(at.index), 0));
        let is_active = earlier_activations.any(is_committed);
        state.check(Invariant::EnvelopesAgree, is_active, || {
            format!(
                "server {id} applies the envelope {at} before a version with envelopes is active"
            )
        });
    }
}
