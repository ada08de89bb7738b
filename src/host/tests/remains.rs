//! The shared bookkeeping of an idle host must match the groups and servers that still exist.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use crate::common::id::NodeId;
use crate::common::lock::lock;
use crate::host::Host;
use crate::host::shared::SharedHost;
use crate::host::stores::Stores;
use crate::storage::shared::LogKey;

/// Checks a host that has no pending calls, and whose replicas and peers all run.
pub(super) fn assert_no_remains(host: &Host) {
    let shared = host.shared();
    let replicas: BTreeSet<NodeId> = shared.catalog.read_stale(|catalog| {
        assert_eq!(catalog.discarded.len(), 0, "discarded replicas");
        let local = catalog.groups.values().filter_map(|group| group.member_on(shared.id()));
        local.map(|replica| replica.id).collect()
    });
    assert_eq!(BTreeSet::from_iter(shared.replicas().keys().copied()), replicas);

    let link = shared.link().unwrap();
    let membership = host.raft().status().membership;
    assert_eq!(link.known_replicas(), replicas.len(), "linked replicas");
    assert_eq!(link.known_servers(), membership.members().count() - 1, "linked servers");
    for member in membership.members() {
        assert!(shared.limits.is_alive(&member.id.to_string()), "{member:?} counts as failed");
    }

    let mut keys: BTreeSet<LogKey> = replicas.into_iter().map(LogKey::from).collect();
    keys.insert(LogKey::CATALOG);
    let Stores::Files { log, snapshots } = &shared.stores else { panic!("the host has no files") };
    assert_eq!(shared.stores.keys(), keys, "logs");
    log.assert_idle_nodes(keys.len());
    snapshots.assert_idle_stores(&keys);

    shared.limits.assert_unused();
    assert_no_operation(shared);
}

fn assert_no_operation(shared: &SharedHost) {
    assert_eq!(lock(&shared.settling).len(), 0, "settling groups");
    assert_eq!(lock(&shared.creating).len(), 0, "creations");
    assert_eq!(shared.awaited_groups(), 0, "waiting callers");

    for (operation, flag) in [
        ("check", &shared.is_checking),
        ("plan", &shared.is_executing_plan),
        ("replacement", &shared.is_replacing_catalog),
        ("report", &shared.is_reporting),
    ] {
        assert!(!flag.load(Ordering::Relaxed), "a {operation} has not ended");
    }
}
