//! Backups of all groups, at servers that may lag behind, and while groups move.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki::GroupId;
use kontiki::host::Host;
use kontiki::runtime::{Files as _, Runtime as _};

use crate::checker::Invariant;
use crate::cluster::Cluster;

/// What operators know about the existence of groups.
#[derive(Default)]
pub(super) struct Existence {
    /// The removals by group.
    removals: BTreeMap<u64, Removals>,
    /// The groups whose creation was acknowledged, with the number of removals before it.
    created: BTreeMap<u64, u64>,
}

/// How many removals of a group have begun, and how many of them have not ended.
#[derive(Clone, Copy, Default)]
struct Removals {
    begun: u64,
    pending: u64,
}

impl Existence {
    pub(super) fn removal_began(&mut self, group: u64) {
        let removals = self.removals.entry(group).or_default();
        removals.begun += 1;
        removals.pending += 1;
    }

    pub(super) fn removal_ended(&mut self, group: u64) {
        self.removals.entry(group).or_default().pending -= 1;
    }

    /// Records an acknowledged creation. `removals` is the value from before its beginning.
    pub(super) fn created(&mut self, group: u64, removals: Option<u64>) {
        if let Some(removals) = removals {
            self.created.insert(group, removals);
        }
    }

    /// Returns the number of removals of a group, unless one is pending.
    pub(super) fn removals(&self, group: u64) -> Option<u64> {
        let Removals { begun, pending } = self.removals.get(&group).copied().unwrap_or_default();
        (pending == 0).then_some(begun)
    }
}

impl Cluster {
    /// Starts a backup in the process of a server, so that it ends with this process.
    pub(super) fn start_backup(self: Arc<Self>, n: u64) {
        let Some(host) = self.groups.host(n) else { return };
        let process = self.sim.process(n);
        process.spawn(Box::pin(async move { self.back_up(n, &host).await }));
    }

    /// Backs up all groups through server `n`. Each group that has existed throughout the backup
    /// must either be saved, or be reported as missing.
    async fn back_up(&self, n: u64, host: &Host) {
        let process = self.sim.process(n);
        let directory = format!("backup-{}", process.random());
        let mut expected = self.groups.lock().existence.created.clone();

        self.checker.note(|| format!("operator begins a backup at server {n}"));
        let Ok(results) = host.backup(&directory).await else { return };
        let Ok(files) = process.files(&directory).list().await else { return };
        self.checker.checks(Invariant::BackupComplete);
        self.checker.note(|| format!("operator receives for the backup: {results:?}"));

        // Expect only groups whose count of removals is still the same as at their creation.
        expected.retain(|group, removals| {
            self.groups.lock().existence.removals(*group) == Some(*removals)
        });
        let is_saved = |group: &GroupId| {
            let has_file = files.iter().any(|(name, _)| *name == format!("group-{group}.tgz"));
            has_file && results.done.contains(group)
        };
        let is_reported = |group: &GroupId| results.missing.iter().any(|(id, _)| id == group);
        let mut expected = expected.into_keys().map(GroupId);
        if let Some(group) = expected.find(|group| !is_saved(group) && !is_reported(group)) {
            let what = format!("a backup at server {n} lacks group {group}: {results:?}");
            self.checker.violated(Invariant::BackupComplete, what);
        }
    }
}
