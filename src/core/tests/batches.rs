//! Tests of entries with several commands.

use bytes::Bytes;

use super::cluster::{Cluster, Disk, Server, voter};
use crate::common::id::{LogId, RaftId};
use crate::common::position::Positions;
use crate::common::version::Version;
use crate::config::Config;
use crate::membership::{Change, ChangeOptions, Member, Membership, MembershipError};
use crate::state::batch::Batch;
use crate::storage::{Entry, EntryKind, SnapshotMeta};
use crate::transport::{RaftKind, RaftMessage};

/// Returns three voters that support entries with several commands.
fn voters() -> [Member; 3] {
    let version = Version { kontiki: Version::BATCHES, application: 1 };
    [1, 2, 3].map(|n| Member { version, ..voter(n) })
}

#[test]
fn commands_wait_until_the_beginning_of_batches_is_committed() {
    let mut cluster = Cluster::of(&voters());
    let leader = cluster.elect();
    let before = cluster.propose(leader, "a");
    let node = cluster.node(leader);
    assert!(!node.awaits_batches());
    let raised = node.change(&Change::RaiseVersion, ChangeOptions::default()).unwrap().unwrap();
    assert_eq!(raised.index, before.index + 1);
    assert!(node.awaits_batches(), "the positions of later commands are unknown");
    cluster.settle();
    let node = cluster.node(leader);
    assert!(!node.awaits_batches());

    let commands = ["b", "c", "d"].map(Bytes::from).into();
    let runs = node.handle_commands(None, EntryKind::Application, commands).unwrap();
    cluster.tick(4);
    let last = raised.index + Positions::PER_ENTRY;
    let [run] = runs[..] else { panic!("{runs:?}") };
    assert_eq!((run.first.index, run.count), (last - 2, 3));
    for id in 1..=3 {
        let node = cluster.node(id);
        assert_eq!((node.commit(), node.applied().index, node.last().index), (last, last, last));
        assert_eq!(node.commands_between(raised.index, last), 3);
    }
}

/// It has returned to the previous release, and leads before its entry is updated. It would stop.
#[test]
fn leader_does_not_activate_version_that_it_does_not_support() {
    let mut config = Config::default();
    config.kontiki_version = Version::FIRST.kontiki;
    let mut cluster = Cluster::with(&voters(), &config);
    let leader = cluster.elect();
    let raised = cluster.node(leader).change(&Change::RaiseVersion, ChangeOptions::default());
    assert!(matches!(raised, Err(MembershipError::UnsupportedVersion(_))), "{raised:?}");
}

/// Large commands are not copied, so they have their own entries.
#[test]
fn positions_of_a_proposal_can_have_gaps() {
    let mut cluster = Cluster::of(&voters());
    let leader = cluster.elect();
    cluster.change(leader, Change::RaiseVersion);
    let commands = [1, 1, 5_000, 1].map(|length| Bytes::from(vec![0; length])).into();
    let first = cluster.node(leader).last().index;
    let runs =
        cluster.node(leader).handle_commands(None, EntryKind::Application, commands).unwrap();
    let runs: Vec<_> = runs.iter().map(|run| (run.first.index - first, run.count)).collect();
    let end = Positions::PER_ENTRY;
    assert_eq!(runs, [(end - 1, 2), (2 * end, 1), (3 * end, 1)]);
}

/// Otherwise, a restarted server could not interpret the position in a state on disk.
#[test]
fn batches_are_applied_only_after_the_commit_of_their_beginning_is_durable() {
    let membership = Membership::first(voters());
    let record = membership.plan(&Change::RaiseVersion).unwrap().unwrap();
    let mut server = Server::new(1, Disk::bootstrapped(&membership), &Config::default());
    let node = &mut server.node;
    let at = |index| LogId { term: 2, index };
    let commands = ["a", "b"].map(Bytes::from);
    let batch = Batch::encode(EntryKind::Application, commands.iter().map(Some));
    let entries = vec![
        Entry::change(at(2), &record.encode()),
        Entry { log_id: at(3), kind: EntryKind::System, data: batch },
    ];
    let append = |before, commit, entries| RaftMessage {
        kind: RaftKind::Append,
        term: 2,
        log_id: before,
        commit,
        entries,
        ..RaftMessage::default()
    };
    node.handle_message(RaftId(2), append(LogId { term: 1, index: 1 }, 1, entries));
    let written = node.take_write().unwrap();
    node.handle_persisted(written.number);
    assert!(node.take_apply().is_none(), "nothing is committed");

    node.handle_message(RaftId(2), append(at(3), 3, Vec::new()));
    let job = node.take_apply().unwrap();
    assert_eq!(job.last, at(2));
    node.handle_applied(job.last);
    assert!(node.take_apply().is_none(), "the commit is not durable");
    let written = node.take_write().unwrap();
    assert!(written.batch.sync);
    node.handle_persisted(written.number);
    let job = node.take_apply().unwrap();
    assert_eq!(job.last, at(2 + Positions::PER_ENTRY));
}

/// Returns a cluster and its leader, which has applied an entry with two commands.
fn cluster_with_batch() -> (Cluster, u64) {
    let mut cluster = Cluster::of(&voters());
    let leader = cluster.elect();
    cluster.change(leader, Change::RaiseVersion);
    let commands = ["a", "b"].map(Bytes::from).into();
    cluster.node(leader).handle_commands(None, EntryKind::Application, commands).unwrap();
    cluster.tick(4);
    (cluster, leader)
}

/// Otherwise, reads with a limited lag would be too old.
#[test]
fn lag_is_not_too_low_after_a_restart() {
    let (mut cluster, leader) = cluster_with_batch();
    let last = cluster.node(leader).last();
    let mut disk = cluster.server(leader).disk.clone();
    disk.hard_state.commit = disk.recovered().last.index;
    let mut node = disk.start(leader, &Config::default()).unwrap();
    assert_eq!((node.applied().index, node.commit()), (1, last.index));
    assert_eq!(node.lag(), last.index - 1);
    let written = node.take_write().unwrap();
    node.handle_persisted(written.number);
    while let Some(job) = node.take_apply() {
        node.handle_applied(job.last);
    }
    assert_eq!(node.lag(), 0);
}

/// The log already had the last entry of a received snapshot, and the server stopped before it
/// stored that this entry is committed.
#[test]
fn restart_interprets_the_position_of_a_newer_snapshot() {
    let (mut cluster, leader) = cluster_with_batch();
    let node = cluster.node(leader);
    let (log_id, system) = (node.applied(), node.membership().encode());
    let mut disk = cluster.server(leader).disk.clone();
    disk.snapshot = Some(SnapshotMeta { log_id, system, size_bytes: 0 });
    disk.hard_state.commit = 1;
    let restarted = disk.start(leader, &Config::default()).unwrap();
    assert!(log_id.index > Positions::PER_ENTRY);
    assert_eq!((restarted.applied(), restarted.last()), (log_id, log_id));
}
