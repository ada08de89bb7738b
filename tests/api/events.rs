//! Events of a node, with their reasons.

use std::sync::atomic::Ordering;

use futures::StreamExt as _;
use kontiki::{Change, Event, EventKind, JoinError, JoinPolicy, Raft, StepDownReason, StopReason};

use crate::harness::{Cluster, address, id};

/// Returns the events of a node since the last call, without those about the members.
fn take(events: &mut kontiki::Events) -> Vec<EventKind> {
    use EventKind::{MajorityLost, MemberSilent, MembershipChanged};
    let all = std::iter::from_fn(|| events.try_next()).map(|Event { kind, .. }| kind);
    let is_about_members = |kind: &EventKind| {
        matches!(kind, MajorityLost { .. } | MemberSilent { .. } | MembershipChanged { .. })
    };
    all.filter(|kind| !is_about_members(kind)).collect()
}

fn term(raft: &Raft) -> u64 {
    raft.status().term
}

pub(crate) async fn events_contain_the_reasons_of_leader_changes(mut cluster: Cluster) {
    let first = cluster.form(3).await;
    let (second, third) = (cluster.others(first)[0], cluster.others(first)[1]);
    cluster.write(third, "x").await;
    let rafts = [first, second, third].map(|n| cluster.raft(n));
    let [mut of_first, mut of_second, mut of_third] = rafts.each_ref().map(Raft::events);
    let old = term(&rafts[0]);
    let elected = |term, transferred_by| EventKind::Elected { term, transferred_by };
    assert!(take(&mut of_first).contains(&elected(old, None)));
    take(&mut of_second);
    assert_eq!(take(&mut of_third), [EventKind::Following { term: old, leader: id(first) }]);

    rafts[0].transfer_leadership(id(second)).await.unwrap();
    cluster.write(third, "x").await;
    let new = term(&rafts[1]);
    let reason = StepDownReason::Transferred { to: id(second) };
    let follows = EventKind::Following { term: new, leader: id(second) };
    let stepped_down = EventKind::SteppedDown { term: old, reason };
    assert_eq!(take(&mut of_first), [stepped_down, follows.clone()]);
    assert_eq!(take(&mut of_second), [elected(new, Some(id(first)))]);
    assert_eq!(take(&mut of_third).last(), Some(&follows));

    cluster.network.isolate(&address(second));
    cluster.pause(3_000).await;
    let reason = StepDownReason::NoMajority;
    assert_eq!(take(&mut of_second), [EventKind::SteppedDown { term: new, reason }]);
    let lost = [&mut of_first, &mut of_third].map(|events| take(events)[0].clone());
    let silent = EventKind::LeaderLost { leader: id(second), is_replaced: false };
    assert!(lost.contains(&silent), "{lost:?}");

    cluster.raft(third).shutdown().await.unwrap();
    assert_eq!(take(&mut of_third).last(), Some(&EventKind::Stopped(StopReason::Shutdown)));
    assert_eq!(of_third.next().await, None);
}

pub(crate) async fn event_stream_ends_with_the_node(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    let raft = cluster.raft(leader);
    let kinds = raft.events().map(|event| event.kind).collect::<Vec<_>>();
    let (kinds, stopped) = futures::future::join(kinds, raft.shutdown()).await;
    assert_eq!(stopped, Ok(()));
    assert_eq!(kinds.last(), Some(&EventKind::Stopped(StopReason::Shutdown)));
}

/// The reader sees by the numbers that it has missed events.
pub(crate) async fn slow_reader_misses_old_events(mut cluster: Cluster) {
    let leader = cluster.form(1).await;
    let raft = cluster.raft(leader);
    for held in [true, false].repeat(150) {
        raft.change_membership(Change::HoldVersion(held)).await.unwrap();
    }
    let mut events = raft.events();
    let numbers: Vec<u64> =
        std::iter::from_fn(|| events.try_next()).map(|event| event.number).collect();
    assert_eq!(numbers.len(), 256);
    assert!(numbers[0] > 40 && numbers.windows(2).all(|pair| pair[0] + 1 == pair[1]));
    raft.change_membership(Change::HoldVersion(true)).await.unwrap();
    assert_eq!(events.next().await.unwrap().number, numbers[255] + 1);
}

/// A rejected server changes nothing else in the status.
pub(crate) async fn event_wakes_its_reader(mut cluster: Cluster) {
    cluster.config.join_policy = JoinPolicy::new().with_approval(|_| false);
    cluster.form(1).await;
    cluster.pause(1_000).await;
    let mut events = cluster.raft(1).events();
    while events.try_next().is_some() {}
    let is_reported = cluster.spawn(async move {
        let event = events.next().await.unwrap();
        assert!(matches!(event.kind, EventKind::JoinRejected { .. }), "{event}");
    });
    cluster.start(2).await;
    assert_eq!(cluster.raft(2).join([address(1)]).await, Err(JoinError::NotApproved));
    cluster.pause(100).await;
    assert!(is_reported.load(Ordering::SeqCst));
}
