//! Commands that are applied once, although they are retried.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{join, join_all};
use futures::io::{AsyncWrite, Cursor};
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, CommandId, LogId, Parts, ProposeError, Raft, Snapshot};
use kontiki_transport_memory::Faults;

use crate::harness::{Cluster, address, id, member};

pub(crate) async fn repeated_command_is_applied_once(mut cluster: Cluster) {
    cluster.config.snapshot_after_entries = 5;
    cluster.config.trailing_entries = 0;
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    let session = cluster.raft(follower).register_session().await.unwrap();
    let first = CommandId { session, number: 1 };
    let propose = async |cluster: &Cluster, n, id, line: &str| {
        cluster.node(n).propose_once(id, &line.to_owned()).await
    };
    for n in [follower, leader, leader] {
        assert_eq!(propose(&cluster, n, first, "a").await, Ok(1));
    }
    for _ in 0..9 {
        cluster.write(leader, "x").await;
    }
    // All servers know the session, also from a snapshot.
    cluster.start(leader).await;
    cluster.leader().await;
    assert_eq!(propose(&cluster, leader, first, "a").await, Ok(1));
    let second = CommandId { session, number: 2 };
    assert_eq!(propose(&cluster, follower, second, "b").await, Ok(11));
    cluster.raft(follower).ensure_linearizable().await.unwrap();
    assert_eq!(cluster.lines(follower).iter().filter(|line| *line == "a").count(), 1);
}

/// The callers do not notice that the leader fails.
pub(crate) async fn command_survives_a_leader_failure(mut cluster: Cluster) {
    cluster.config.exactly_once = true;
    let leader = cluster.form(5).await;
    let follower = cluster.others(leader)[0];
    let commands = (0..200).map(|number: u64| {
        let (runtime, node) = (Arc::clone(&cluster.runtime), cluster.node(follower));
        async move {
            runtime.timer(runtime.now() + Duration::from_millis(number)).await;
            node.propose(&number.to_string()).await.unwrap();
        }
    });
    let failure = async {
        cluster.pause(100).await;
        cluster.network.isolate(&address(leader));
    };
    join(join_all(commands), failure).await;
    let mut numbers: Vec<u64> =
        cluster.lines(follower).iter().map(|line| line.parse().unwrap()).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (0..200).collect::<Vec<_>>());
}

pub(crate) async fn unused_session_expires(mut cluster: Cluster) {
    cluster.config.exactly_once = true;
    cluster.config.sessions.timeout = Duration::from_secs(1);
    let leader = cluster.form(3).await;
    let node = cluster.node(cluster.others(leader)[0]);
    let session = node.raft().register_session().await.unwrap();
    let command = |number| CommandId { session, number };
    assert_eq!(node.propose(&"own".to_owned()).await, Ok(1));
    for number in 1..=4 {
        cluster.pause(700).await;
        node.propose_once(command(number), &"used".to_owned()).await.unwrap();
    }
    cluster.pause(1_500).await;
    let expired = node.propose_once(command(5), &"lost".to_owned()).await;
    assert_eq!(expired, Err(ProposeError::SessionExpired));
    assert!(!ProposeError::SessionExpired.is_not_applied(), "an earlier attempt may be applied");
    // The node registers another session for its own commands.
    assert_eq!(node.propose(&"own".to_owned()).await, Ok(6));
}

pub(crate) async fn backup_contains_the_sessions(mut cluster: Cluster) {
    let leader = cluster.form(3).await;
    let node = cluster.node(leader);
    let session = node.raft().register_session().await.unwrap();
    let command = |number| CommandId { session, number };
    assert_eq!(node.propose_once(command(1), &"a".to_owned()).await, Ok(1));
    let mut backup = Vec::new();
    node.raft().backup(&mut backup).await.unwrap();
    assert_eq!(node.propose_once(command(2), &"b".to_owned()).await, Ok(2));
    node.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap();
    assert_eq!(node.propose_once(command(1), &"a".to_owned()).await, Ok(1));
    assert_eq!(cluster.lines(leader), ["a"]);
    // The backup does not contain this command, so it is applied again.
    assert_eq!(node.propose_once(command(2), &"b".to_owned()).await, Ok(2));
    assert_eq!(cluster.lines(leader), ["a", "b"]);
}

/// After a restart, such a state machine contains commands that are not in the last snapshot.
pub(crate) async fn state_machine_on_disk_supports_sessions(mut cluster: Cluster) {
    cluster.start(1).await;
    let server = cluster.servers.remove(&1).unwrap();
    server.raft.shutdown().await.unwrap();
    cluster.pause(1).await;
    let disk = Disk::default();
    let start = async || {
        let parts = cluster.parts(1, &server.log, &server.snapshots);
        Raft::start(Parts { state_machine: Box::new(disk.clone()), ..parts }).await.unwrap()
    };
    let raft = start().await;
    raft.bootstrap(vec![member(1)], "test").await.unwrap();
    let session = raft.register_session().await.unwrap();
    let command = |number| CommandId { session, number };
    raft.propose_once(command(1), "a").await.unwrap();
    raft.snapshot().await.unwrap();
    raft.propose_once(command(2), "b").await.unwrap();
    raft.shutdown().await.unwrap();
    cluster.pause(1).await;

    let raft = start().await;
    for number in [1, 2] {
        let repeated = raft.propose_once(command(number), "repeated").await;
        assert_eq!(repeated, Err(ProposeError::AlreadyApplied));
    }
    raft.propose_once(command(3), "c").await.unwrap();
    assert_eq!(disk.0.lock().unwrap().1, ["a", "b", "c"]);
}

/// A state on disk: the last applied position, and all commands.
#[derive(Clone, Default)]
struct Disk(Arc<Mutex<(LogId, Vec<bytes::Bytes>)>>);

#[async_trait]
impl kontiki::StateMachine for Disk {
    async fn applied(&mut self) -> Result<LogId, BoxError> {
        Ok(self.0.lock().unwrap().0)
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<bytes::Bytes>, BoxError> {
        let mut disk = self.0.lock().unwrap();
        let responses = vec![bytes::Bytes::new(); commands.len()];
        for command in commands {
            disk.0 = command.log_id;
            disk.1.push(command.data);
        }
        Ok(responses)
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(Empty))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Err("the state is on disk".into())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

struct Empty;

#[async_trait]
impl Snapshot for Empty {
    async fn write_to(
        self: Box<Self>,
        _: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(())
    }
}

/// The response is lost, and another session replaces that of the server before it asks again.
pub(crate) async fn command_of_a_replaced_session_is_not_repeated(mut cluster: Cluster) {
    cluster.config.exactly_once = true;
    cluster.config.sessions.max_sessions = 1;
    let leader = cluster.form(3).await;
    let follower = cluster.others(leader)[0];
    cluster.node(follower).propose(&"first".to_owned()).await.unwrap();
    let delay = Duration::from_millis(20)..Duration::from_millis(21);
    cluster.network.set_faults(Faults { delay, ..Faults::default() });
    let node = cluster.node(follower);
    let ended = cluster.spawn(async move {
        let error = node.propose(&"payment".to_owned()).await.unwrap_err();
        assert!(!error.is_not_applied(), "{error}");
    });
    // The command still arrives at the leader.
    cluster.pause(5).await;
    cluster.network.isolate(&address(follower));
    cluster.pause(1_000).await;
    cluster.raft(leader).register_session().await.unwrap();
    cluster.network.heal();
    cluster.until("the call ends", |_| ended.load(Ordering::SeqCst)).await;
    cluster.pause(1_000).await;
    assert_eq!(cluster.lines(leader), ["first", "payment"]);
}

/// Two leaders must not count the same time.
pub(crate) async fn leader_changes_do_not_expire_sessions(mut cluster: Cluster) {
    cluster.config.sessions.timeout = Duration::from_secs(10);
    let first = cluster.form(3).await;
    let second = cluster.others(first)[0];
    let node = cluster.node(first);
    let session = node.raft().register_session().await.unwrap();
    let command = |number| CommandId { session, number };
    assert_eq!(node.propose_once(command(1), &"a".to_owned()).await, Ok(1));
    for next in [second, first, second, first] {
        cluster.pause(2_100).await;
        node.raft().transfer_leadership(id(next)).await.unwrap();
    }
    cluster.pause(1_050).await;
    assert_eq!(node.propose_once(command(2), &"b".to_owned()).await, Ok(2));
}

/// All servers apply both commands together. If the first one was reported as superseded, its
/// client would repeat it.
pub(crate) async fn repeated_command_supersedes_no_other_one(mut cluster: Cluster) {
    cluster.form(1).await;
    let (node, once, other) = (cluster.node(1), "a".to_owned(), "b".to_owned());
    let session = node.raft().register_session().await.unwrap();
    let id = CommandId { session, number: 1 };
    assert_eq!(node.propose_once(id, &once).await, Ok(1));
    let results = join(node.propose(&other), node.propose_once(id, &once)).await;
    assert_eq!(results, (Ok(2), Ok(1)));
}

/// Only one of two commands that are applied together belongs to a session.
pub(crate) async fn clients_receive_their_own_responses(mut cluster: Cluster) {
    cluster.form(1).await;
    let (node, one, other) = (cluster.node(1), "a".to_owned(), "b".to_owned());
    let session = node.raft().register_session().await.unwrap();
    let id = CommandId { session, number: 1 };
    let results = join(node.propose(&one), node.propose_once(id, &other)).await;
    assert_eq!(results, (Ok(1), Ok(2)));
}

/// They have different formats in the log, so they cannot be proposed together.
pub(crate) async fn commands_of_sessions_are_proposed_separately(mut cluster: Cluster) {
    cluster.form(1).await;
    let (node, one, other) = (cluster.node(1), "a".to_owned(), "b".to_owned());
    let session = node.raft().register_session().await.unwrap();
    let id = CommandId { session, number: 1 };
    let results = join(node.propose_once(id, &one), node.propose(&other)).await;
    assert_eq!(results, (Ok(1), Ok(2)));
}

/// All servers would stop at this command, also after a restart.
pub(crate) async fn invalid_command_of_a_session_is_rejected(mut cluster: Cluster) {
    cluster.form(1).await;
    let node = cluster.node(1);
    let session = node.raft().register_session().await.unwrap();
    let id = CommandId { session, number: 1 };
    let error = node.raft().propose_once(id, "no line").await.unwrap_err();
    assert!(matches!(error, ProposeError::Encoding { .. }), "{error}");
    assert_eq!(node.propose_once(id, &"a".to_owned()).await, Ok(1));
}

/// Otherwise, the commands that wait for a new session would register one each, and these would
/// replace the sessions of clients.
pub(crate) async fn one_session_replaces_an_expired_one(mut cluster: Cluster) {
    cluster.config.exactly_once = true;
    cluster.config.sessions.timeout = Duration::from_secs(1);
    cluster.config.sessions.max_sessions = 3;
    cluster.form(1).await;
    let (node, line) = (cluster.node(1), "x".to_owned());
    let session = node.raft().register_session().await.unwrap();
    let command = |number| CommandId { session, number };
    node.propose(&line).await.unwrap();
    // The session of the node expires, and that of the client does not.
    for number in 1..=4 {
        cluster.pause(700).await;
        node.propose_once(command(number), &line).await.unwrap();
    }
    let results = join_all((0..10).map(|_| node.propose(&line))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(node.propose_once(command(5), &line).await, Ok(16));
}

pub(crate) async fn number_zero_is_rejected(mut cluster: Cluster) {
    cluster.form(1).await;
    let node = cluster.node(1);
    let session = node.raft().register_session().await.unwrap();
    let id = CommandId { session, number: 0 };
    let error = node.propose_once(id, &"a".to_owned()).await.unwrap_err();
    assert!(error.is_not_applied(), "{error}");
}
