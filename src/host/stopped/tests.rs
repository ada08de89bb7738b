use std::time::Duration;

use bytes::Bytes;
use futures::io::AsyncWriteExt as _;
use serde::Serialize;

use super::*;
use crate::host::catalog::tests::random_command;
use crate::host::catalog::{CatalogCommand, PlannedReplica};
use crate::membership::{Member, Membership};
use crate::runtime::sim::{Sim, SimProcess};
use crate::storage::{
    Base, Entry, EntryKind, HardState, Identity, SnapshotMeta, SnapshotStore as _, WriteBatch,
};
use crate::typed::State as _;

/// The server whose data the tests open, and the others of its cluster.
const SERVERS: [u64; 3] = [1, 2, 3];
const FIRST: LogId = LogId { term: 1, index: 1 };

fn json(value: &impl Serialize) -> Bytes {
    let mut bytes = Vec::new();
    Catalog::encode(value, &mut bytes).unwrap();
    bytes.into()
}

/// Writes the log of a replica, which begins after a snapshot of `state`.
async fn write(
    stores: &StoppedStores,
    (key, group, node): (LogKey, u64, u64),
    members: Vec<Member>,
    state: &Bytes,
    commands: Vec<Bytes>,
) {
    let system = Membership::first(members).encode();
    let snapshots = FileSnapshotStore::open(stores.snapshots.part(key)).await.unwrap();
    let meta = SnapshotMeta { log_id: FIRST, system: system.clone(), size_bytes: 0 };
    let mut snapshot = snapshots.create(meta).await.unwrap();
    snapshot.write_all(&[&[0; 8], &state[..]].concat()).await.unwrap();
    snapshot.commit().await.unwrap();
    let entry = |(index, data)| {
        let log_id = LogId { term: 1, index };
        Entry { log_id, kind: EntryKind::Application, data }
    };
    let cluster = ClusterId::from_random(group, group);
    let identity = Identity { cluster, node: node.into(), group: GroupId(group) };
    let batch = WriteBatch {
        identity: Some(identity),
        reset_to: Some(Base { log_id: FIRST, system }),
        entries: (2..).zip(commands).map(entry).collect(),
        hard_state: Some(HardState::new(1, None, 1)),
        sync: true,
        ..WriteBatch::default()
    };
    stores.log.log(key).write(batch).await.unwrap();
}

/// Returns the replicas of a group, whose ids contain the numbers of the group and the server.
fn replicas(group: u64, servers: &[u64]) -> Vec<PlannedReplica> {
    let replica = |server: &u64| PlannedReplica {
        id: (100 * group + server).into(),
        server: (*server).into(),
    };
    servers.iter().map(replica).collect()
}

/// Creates the data of server 1. It has replicas of the groups 7 and 8, but not of group 9, and has
/// not received the state of group 6 yet. Most replicas of group 8 are on servers that have left
/// the cluster.
async fn create(process: &Arc<SimProcess>) {
    let groups = [(6, [2, 3, 1]), (7, SERVERS), (8, [4, 1, 5]), (9, [2, 3, 4])];
    let log = SharedLog::open(process.files("log"), FileStoreConfig::default(), process.clone());
    let snapshots = SharedFiles::open(process.files("snapshots")).await.unwrap();
    let stores = StoppedStores { log: log.await.unwrap(), snapshots };
    let commands = groups.iter().map(|(group, servers)| {
        json(&CatalogCommand::Create {
            version: None,
            group: *group,
            kind: "lines".to_owned(),
            token: "token".to_owned(),
            replicas: replicas(*group, servers),
            size: 3,
        })
    });
    let servers = SERVERS.map(|id| Member::voter(id.into(), format!("server-{id}")));
    let catalog = json(&Catalog::default());
    write(&stores, (LogKey::CATALOG, 0, 1), servers.into(), &catalog, commands.collect()).await;
    for (group, servers) in &groups[1..3] {
        let id = 100 * group + 1;
        let members = replicas(*group, servers).into_iter();
        let members = members.map(|replica| Member::voter(replica.id, replica.server.to_string()));
        let (place, lines) = ((LogKey::from(NodeId::from(id)), *group, id), vec!["a".into(); 5]);
        write(&stores, place, members.collect(), &Bytes::new(), lines).await;
    }
    stores.log.close().await;
}

async fn open(process: &Arc<SimProcess>) -> Result<StoppedHost, RecoveryError> {
    StoppedHost::new(process.files("log"), process.files("snapshots"), process.clone()).await
}

async fn recover(process: Arc<SimProcess>, cluster: u64) -> Result<(), RecoveryError> {
    let mut host = open(&process).await?;
    host.recover(ClusterId::from_random(cluster, cluster)).await?;
    host.close().await;
    Ok(())
}

fn run<T: Send + 'static>(sim: &Sim, test: impl Future<Output = T> + Send + 'static) -> T {
    sim.run_until(Duration::from_secs(60), test).unwrap()
}

#[test]
fn only_a_group_without_majority_can_be_recovered_alone() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    run(&sim, async move {
        create(&process).await;
        let host = open(&process).await.unwrap();
        let last = LogId { term: 1, index: 6 };
        let groups = host.groups().await.unwrap();
        let known: Vec<_> = groups.iter().map(|group| (group.id.0, group.last)).collect();
        assert_eq!(known, [(6, None), (7, Some(last)), (8, Some(last)), (9, None)]);
        for missing in [6, 9, 10] {
            let error = host.group(GroupId(missing)).await.err();
            assert!(matches!(error, Some(RecoveryError::NoGroup { .. })), "{missing}: {error:?}");
        }
        let recover = async |group| {
            let replica = host.group(GroupId(group)).await.unwrap();
            replica.recover(ClusterId::from_random(1, 1)).await
        };
        let rejected = recover(7).await;
        assert!(matches!(rejected, Err(RecoveryError::HasMajority { group: GroupId(7) })));
        recover(8).await.unwrap();
        let others = async |group| host.group(GroupId(group)).await.unwrap().others().count();
        assert_eq!((others(7).await, others(8).await), (2, 0));
        assert_eq!(host.server().await.unwrap().others().count(), 2, "the cluster continues");
    });
}

/// The CLI is killed at each file operation in turn.
#[cfg(feature = "slow-tests")]
#[test]
fn interrupted_recovery_of_all_groups_can_be_repeated() {
    for count in 1.. {
        let sim = Sim::new(count);
        let process = sim.process(1);
        run(&sim, {
            let process = Arc::clone(&process);
            async move { create(&process).await }
        });
        sim.kill_at_file_operation(1, count);
        let first = run(&sim, recover(process, 1));
        sim.cancel_pending_faults();
        sim.kill(1);
        let process = sim.process(1);
        run(&sim, async move {
            recover(Arc::clone(&process), 2).await.unwrap();
            let host = open(&process).await.unwrap();
            assert_eq!(host.server().await.unwrap().others().count(), 0, "{count}");
            for group in [7, 8] {
                let replica = host.group(GroupId(group)).await.unwrap();
                assert_eq!(replica.others().count(), 0, "{count}: {group}");
                assert_eq!(replica.cluster(), ClusterId::from_random(group, group));
                assert!(
                    replica.last().index >= 6 + 2,
                    "the entries and the removals of the others"
                );
            }
        });
        if first.is_ok() {
            assert!(count > 10, "the recovery consists of several writes");
            return;
        }
    }
}

/// The server opens each new replica at once, so that it has data until the catalog discards it.
#[test]
fn data_is_found_after_every_command_of_the_catalog() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    run(&sim, async move {
        let config = FileStoreConfig { segment_bytes: 1 << 16 };
        let log = SharedLog::open(process.files("log"), config, process.clone()).await.unwrap();
        let snapshots = SharedFiles::open(process.files("snapshots")).await.unwrap();
        let (id, servers, groups) = (NodeId::from(1), Arc::default(), BTreeMap::new());
        let (stores, cluster) =
            (StoppedStores { log, snapshots }, StoredCluster { id, servers, groups });
        let mut host = StoppedHost { stores, cluster };
        let (mut rng, mut catalog) = (fastrand::Rng::with_seed(1), Catalog::default());
        let (mut last_id, mut stored, mut leaving) = (0, BTreeMap::new(), 0);
        for index in 1..1_000 {
            let command = random_command(&mut rng, &catalog, &mut last_id);
            let _ = catalog.apply(LogId { term: 1, index }, command);
            for (&number, group) in &catalog.groups {
                for own in group.replicas.iter().filter(|replica| replica.server == id) {
                    if stored.insert(own.id, number).is_none() {
                        let place = (LogKey::from(own.id), number, own.id.raft_id());
                        let members = vec![Member::voter(own.id, id.to_string())];
                        write(&host.stores, place, members, &Bytes::new(), Vec::new()).await;
                    }
                }
                leaving += group.leaving.iter().filter(|replica| replica.server == id).count();
            }
            stored.retain(|id, _| catalog.discarded.iter().all(|replica| replica.id != *id));
            host.cluster.groups.clone_from(&catalog.groups);
            let listed = host.groups().await.unwrap();
            assert!(listed.iter().map(|group| &group.id.0).eq(catalog.groups.keys()));
            for group in listed {
                let has_data = stored.values().any(|number| *number == group.id.0);
                let found = (group.last.is_some(), host.group(group.id).await.is_ok());
                assert_eq!(found, (has_data, has_data), "{index}: {group:?}");
            }
        }
        assert!(leaving > 10, "too few groups have moved away: {leaving}");
    });
}
