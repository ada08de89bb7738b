//! Time in the log, and deadlines of a state.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{join_all, select};
use futures::io::Cursor;
use kontiki::blocking::{self, BlockingStateMachine, WriteSnapshot};
use kontiki::host::{Host, Kind};
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{ByteReader, Runtime as _, Tokio};
use kontiki::storage::SnapshotMeta;
use kontiki::transport::Bound;
use kontiki::{
    BoxResult, Bytes, Chain, Change, Command, GroupId, LogId, LogTime, Node, Publish, Raft,
    Snapshot, State, StateMachine, typed,
};
use kontiki_transport_memory::Network;
use serde::{Deserialize, Serialize};

use crate::machines::{LIMIT, Machines, SECOND, leader, other_than, run, start};

/// Keys that expire.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct Keys {
    until: BTreeMap<String, LogTime>,
    /// The position and the time of each call of `expire`.
    calls: Vec<(u64, LogTime)>,
}

impl State for Keys {
    type Command = (String, Duration);
    type Response = LogTime;

    fn apply(&mut self, _: LogId, (key, duration): (String, Duration)) -> LogTime {
        self.until.insert(key, LogTime::now() + duration);
        LogTime::now()
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.until.values().copied().min()
    }

    fn expire(&mut self, at: LogId, now: LogTime) {
        assert!(!self.until.contains_key("poison"), "planted");
        self.calls.push((at.index, now));
        self.until.retain(|key, until| {
            let stays = *until > now || key == "stuck";
            if !stays {
                Self::publish(key.clone());
            }
            stays
        });
    }
}

impl Publish for Keys {
    type Event = String;
}

pub(crate) async fn set(node: &Node<Keys>, key: &str, duration: Duration) -> LogTime {
    node.propose(&(key.to_owned(), duration)).await.unwrap()
}

pub(crate) async fn expired(node: &Node<Keys>, key: &str) {
    let is_gone = |keys: &Keys| (!keys.until.contains_key(key)).then_some(());
    node.wait_until(50 * LIMIT, is_gone).await.unwrap();
}

/// Returns the real time for which a new key exists.
async fn lifetime(machines: &Machines, node: &Node<Keys>, duration: Duration) -> Duration {
    let began = machines.sim.elapsed();
    set(node, "key", duration).await;
    expired(node, "key").await;
    machines.sim.elapsed() - began
}

#[test]
fn key_expires_at_the_same_position_on_all_servers() {
    run(|machines| async move {
        let nodes = machines.three::<Keys>().await;
        let mut events = nodes[2].subscribe(0);
        machines.sim.set_wall_clock(leader(&nodes), 5 * 3_600_000);
        let lasted = lifetime(&machines, &nodes[0], 10 * SECOND).await;
        assert!((10 * SECOND..21 * SECOND / 2).contains(&lasted), "{lasted:?}");
        let states = join_all(nodes.iter().map(|node| node.read(Keys::clone))).await;
        assert!(states.iter().all(|state| *state == states[0]), "{states:?}");
        let published = events.next().await.unwrap().unwrap();
        assert_eq!(published.events, ["key"]);
        let calls = &states[0].as_ref().unwrap().calls;
        assert_eq!(Vec::from_iter(calls.iter().map(|call| call.0)), [published.position]);
    });
}

/// The long key lets the leader append time only rarely.
#[test]
fn time_before_a_command_does_not_count_for_its_key() {
    run(|machines| async move {
        let node = machines.single(Keys::default()).await;
        let first = set(&node, "long", 3_600 * SECOND).await;
        machines.pause(100 * SECOND).await;
        let passed = set(&node, "other", LIMIT).await.saturating_duration_since(first);
        assert!((100 * SECOND..101 * SECOND).contains(&passed), "{passed:?}");
        machines.pause(SECOND / 2).await;
        assert!(lifetime(&machines, &node, SECOND).await >= SECOND);
    });
}

#[test]
fn state_without_a_deadline_causes_no_entries() {
    run(|machines| async move {
        let node = machines.single(Keys::default()).await;
        lifetime(&machines, &node, SECOND).await;
        machines.pause(SECOND).await;
        let last = node.status().last;
        machines.pause(LIMIT).await;
        assert_eq!(node.status().last, last);
    });
}

#[test]
fn time_stands_still_without_a_leader() {
    run(|machines| async move {
        let nodes = machines.three::<Keys>().await;
        set(&nodes[0], "key", 20 * SECOND).await;
        machines.pause(10 * SECOND).await;
        // The restarted server has only its snapshot, which must contain the time.
        nodes[0].raft().snapshot().await.unwrap();
        (1..=3).for_each(|n| machines.sim.kill(n));
        machines.pause(LIMIT).await;
        let nodes = machines.three::<Keys>().await;
        let restarted = machines.sim.elapsed();
        expired(&nodes[0], "key").await;
        let rest = machines.sim.elapsed() - restarted;
        assert!((9 * SECOND..13 * SECOND).contains(&rest), "{rest:?}");
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn new_leader_loses_a_tenth_of_the_remaining_time_at_most() {
    run(|machines| async move {
        let nodes = machines.three::<Keys>().await;
        let (old, began) = (leader(&nodes), machines.sim.elapsed());
        set(&nodes[0], "key", LIMIT).await;
        machines.pause(LIMIT / 2).await;
        machines.sim.kill(old);
        expired(other_than(&nodes, old), "key").await;
        let lasted = machines.sim.elapsed() - began;
        assert!((LIMIT..LIMIT + 9 * SECOND).contains(&lasted), "{lasted:?}");
    });
}

/// Returns the time of the state, which a command makes exact.
async fn passed(node: &Node<Keys>) -> Duration {
    set(node, "other", MONTH).await.saturating_duration_since(LogTime::ZERO)
}

const MONTH: Duration = Duration::from_secs(30 * 24 * 3_600);

#[cfg(feature = "slow-tests")]
#[test]
fn long_deadline_approaches_although_each_leader_fails() {
    for (term, min_counted) in [(15, 10), (50, 40), (400, 340)] {
        run(|machines| async move {
            let mut node = machines.single(Keys::default()).await;
            set(&node, "key", MONTH).await;
            for _ in 0..3 {
                machines.pause(term * SECOND).await;
                machines.sim.kill(1);
                node = machines.single(Keys::default()).await;
            }
            let passed = passed(&node).await;
            assert!((3 * min_counted * SECOND..3 * term * SECOND).contains(&passed), "{passed:?}");
        });
    }
}

#[test]
fn transfer_and_shutdown_lose_no_time() {
    run(|machines| async move {
        let nodes = machines.three::<Keys>().await;
        set(&nodes[0], "key", MONTH).await;
        machines.pause(5 * SECOND).await;
        let target = other_than(&nodes, leader(&nodes)).raft();
        target.transfer_leadership(target.id()).await.unwrap();
        machines.pause(5 * SECOND).await;
        let other = other_than(&nodes, leader(&nodes));
        target.clone().shutdown().await.unwrap();
        let passed = passed(other).await;
        assert!((9 * SECOND..11 * SECOND).contains(&passed), "{passed:?}");
    });
}

#[test]
fn shutdown_of_a_single_server_loses_no_time() {
    run(|machines| async move {
        let node = machines.single(Keys::default()).await;
        set(&node, "key", MONTH).await;
        machines.pause(5 * SECOND).await;
        node.raft().clone().shutdown().await.unwrap();
        machines.pause(LIMIT).await;
        let passed = passed(&machines.single(Keys::default()).await).await;
        assert!((5 * SECOND..6 * SECOND).contains(&passed), "{passed:?}");
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn sleeping_group_appends_the_time_rarely() {
    run(|machines| async move {
        let start = async || {
            let transport = Bound::new(machines.network.endpoint("a"), "a");
            let host = Host::builder(machines.sim.process(1)).transport(transport).data_dir("data");
            let host = host.kind(Kind::new("keys", |_| Keys::default())).single_server();
            let host = host.start().await.unwrap();
            host.ready(LIMIT).await.unwrap();
            host
        };
        let host = start().await;
        host.create(GroupId(1), "keys").await.unwrap();
        let node = host.node::<Keys>(GroupId(1)).unwrap();
        set(&node, "key", MONTH).await;
        machines.pause(7 * LIMIT).await;
        let last = node.status().last;
        machines.pause(5 * LIMIT).await;
        assert!(node.status().is_asleep && node.status().last == last);
        machines.sim.kill(1);
        let passed = passed(&start().await.node(GroupId(1)).unwrap()).await;
        assert!(passed > 6 * LIMIT, "{passed:?}");
    });
}

#[test]
fn suspended_leader_adds_two_intervals_at_most() {
    run(|machines| async move {
        let node = machines.single(Keys::default()).await;
        let first = set(&node, "key", 10 * SECOND).await;
        // The clock starts when the event loop learns of the deadline, which follows the response.
        machines.pause(Duration::from_millis(1)).await;
        machines.sim.pause(1);
        machines.pause(LIMIT).await;
        machines.sim.resume(1);
        let passed = set(&node, "other", SECOND).await.saturating_duration_since(first);
        assert!((2 * SECOND..3 * SECOND).contains(&passed), "{passed:?}");
    });
}

#[test]
fn restored_key_keeps_its_remaining_time() {
    run(|machines| async move {
        let (node, mut backup) = (machines.single(Keys::default()).await, Vec::new());
        set(&node, "key", 30 * SECOND).await;
        machines.pause(10 * SECOND).await;
        node.raft().backup(&mut backup).await.unwrap();
        lifetime(&machines, &node, LIMIT).await;
        node.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap();
        let restored = machines.sim.elapsed();
        expired(&node, "key").await;
        let rest = machines.sim.elapsed() - restored;
        assert!((19 * SECOND..24 * SECOND).contains(&rest), "{rest:?}");
    });
}

#[test]
fn deadline_that_stays_is_reported_once_in_a_tick() {
    run(|machines| async move {
        let node = machines.single(Keys::default()).await;
        set(&node, "stuck", Duration::ZERO).await;
        for _ in 0..100 {
            set(&node, "other", LIMIT).await;
            machines.pause(SECOND / 100).await;
        }
        let calls = node.read(|keys| keys.calls.clone()).await.unwrap();
        assert!(calls.len() >= 15, "{calls:?}");
        let pauses = calls.windows(2).map(|pair| pair[1].1.saturating_duration_since(pair[0].1));
        assert!(pauses.min() >= Some(SECOND / 20), "{calls:?}");
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn time_begins_after_the_last_upgrade() {
    run(|machines| async move {
        let builder = |n, version| {
            machines.member(n, Keys::default()).configure(|config| config.kontiki_version = version)
        };
        let nodes = join_all([(1, 3), (2, 3), (3, 2)].map(|(n, v)| start(builder(n, v)))).await;
        set(&nodes[0], "key", SECOND).await;
        machines.pause(LIMIT).await;
        assert_eq!(set(&nodes[0], "other", SECOND).await, LogTime::ZERO);
        assert_eq!(nodes[2].read(|keys| keys.until.len()).await, Ok(2));
        machines.sim.kill(3);
        expired(&start(builder(3, 3)).await, "key").await;
    });
}

#[test]
fn panic_at_a_deadline_stops_the_node() {
    run(|machines| async move {
        let node = machines.single(Keys::default()).await;
        set(&node, "poison", SECOND).await;
        let reason = Chain(&node.stopped().await).to_string();
        assert!(reason.contains("`expire` at") && reason.contains("planted"), "{reason}");
    });
}

#[tokio::test(start_paused = true)]
async fn time_follows_the_paused_clock_of_a_test() {
    let transport = Bound::new(Network::new(Tokio::current()).endpoint("a"), "a");
    let node = Node::builder(Tokio::current(), Keys::default()).in_memory().transport(transport);
    let node = node.single_server().start().await.unwrap();
    set(&node, "key", LIMIT).await;
    tokio::time::sleep(LIMIT - SECOND).await;
    assert_eq!(node.read(|keys| keys.until.len()).await, Ok(1));
    tokio::time::sleep(2 * SECOND).await;
    assert_eq!(node.read(|keys| keys.until.len()).await, Ok(0));
}

/// A state on disk, which survives the node. Each command sets a deadline ten seconds later.
#[derive(Clone, Default)]
struct Database(Arc<Mutex<Rows>>);

#[derive(Default)]
struct Rows {
    applied: LogId,
    deadline: Option<LogTime>,
    calls: Vec<LogTime>,
}

impl BlockingStateMachine for Database {
    fn applied(&mut self) -> BoxResult<LogId> {
        Ok(self.0.lock().unwrap().applied)
    }

    fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        let mut rows = self.0.lock().unwrap();
        rows.applied = commands[commands.len() - 1].log_id;
        rows.deadline = Some(LogTime::now() + 10 * SECOND);
        Ok(vec![Bytes::new(); commands.len()])
    }

    fn next_deadline(&mut self) -> BoxResult<Option<LogTime>> {
        Ok(self.0.lock().unwrap().deadline)
    }

    fn expire(&mut self, at: LogId, now: LogTime) -> BoxResult<()> {
        let mut rows = self.0.lock().unwrap();
        (rows.applied, rows.deadline) = (at, None);
        rows.calls.push(now);
        Ok(())
    }

    fn snapshot(&mut self) -> BoxResult<WriteSnapshot> {
        Ok(Box::new(|_: &mut dyn Write| Ok(())))
    }

    fn restore(&mut self, _: &SnapshotMeta, _: &mut dyn Read) -> BoxResult<()> {
        Ok(())
    }

    fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(false)
    }
}

#[test]
fn state_on_disk_continues_with_its_time() {
    run(|machines| async move {
        let database = Database::default();
        let start = || {
            Raft::builder(machines.sim.process(1), blocking::machine(database.clone()))
                .transport(Bound::new(machines.network.endpoint("a"), "a"))
                .data_dir("data")
                .single_server()
                .start()
        };
        // The first restart follows a call of `expire`, and the second one precedes it.
        for pause in [11 * SECOND, 5 * SECOND] {
            let raft = start().await.unwrap();
            raft.propose("").await.unwrap();
            machines.pause(pause).await;
            machines.sim.kill(1);
        }
        let _raft = start().await.unwrap();
        machines.pause(8 * SECOND).await;
        let calls = database.0.lock().unwrap().calls.clone();
        let seconds = calls.iter().map(|at| at.saturating_duration_since(LogTime::ZERO).as_secs());
        assert_eq!(Vec::from_iter(seconds), [10, 20]);
    });
}

/// A state machine whose check of a backup takes long.
struct SlowCheck(Box<dyn StateMachine>, Arc<SimProcess>);

#[async_trait::async_trait]
impl StateMachine for SlowCheck {
    async fn check(&mut self, _: ByteReader) -> BoxResult<()> {
        self.1.timer(self.1.now() + 30 * SECOND).await;
        Err("rejected".into())
    }

    async fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        self.0.apply(commands).await
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.0.next_deadline()
    }

    async fn expire(&mut self, at: LogId, now: LogTime) -> BoxResult<()> {
        self.0.expire(at, now).await
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        self.0.snapshot().await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> BoxResult<()> {
        self.0.restore(meta, from).await
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(false)
    }
}

/// The caller of the restoration disappears, so the leader cancels it during the check.
#[cfg(feature = "slow-tests")]
#[test]
fn check_of_a_backup_delays_no_read_and_loses_no_deadline() {
    for changes_members in [false, true] {
        run(|machines| async move {
            let (process, (inner, state)) =
                (machines.sim.process(1), typed::machine(Keys::default()));
            let builder = Raft::builder(process.clone(), Box::new(SlowCheck(inner, process)));
            let builder = builder.transport(Bound::new(machines.network.endpoint("a"), "a"));
            let node = Node::new(builder.in_memory().single_server().start().await.unwrap(), state);
            let mut backup = Vec::new();
            set(&node, "key", LIMIT).await;
            node.raft().backup(&mut backup).await.unwrap();
            let during_check = async {
                machines.pause(SECOND).await;
                if changes_members {
                    node.raft().change_membership(Change::HoldVersion(true)).await.unwrap();
                }
                assert_eq!(node.read(|keys| keys.until.len()).await, Ok(1));
            };
            let restoring = node.raft().restore(Box::pin(Cursor::new(backup)));
            select(pin!(restoring), pin!(during_check)).await;
            machines.pause(2 * LIMIT).await;
            assert!(node.read_stale(|keys| keys.until.is_empty()));
        });
    }
}

/// The leader appends the time only once a minute, but a countdown must advance in between.
#[cfg(feature = "slow-tests")]
#[test]
fn reads_know_how_long_a_key_still_lasts() {
    run(|machines| async move {
        let nodes = machines.three::<Keys>().await;
        machines.pause(LIMIT).await;
        assert_eq!(nodes[0].log_time(), LogTime::ZERO, "the clock needs a deadline");
        set(&nodes[0], "key", 3_600 * SECOND).await;
        let began = machines.sim.elapsed();
        for node in nodes.iter().cycle().take(30) {
            machines.pause(7 * SECOND).await;
            let left = |keys: &Keys| keys.until["key"].saturating_duration_since(node.log_time());
            let passed = 3_600 * SECOND - node.read(left).await.unwrap();
            assert!(passed.abs_diff(machines.sim.elapsed() - began) < SECOND / 5, "{passed:?}");
        }
        expired(&nodes[0], "key").await;
        machines.pause(SECOND).await;
        let end = nodes[1].log_time();
        machines.pause(LIMIT).await;
        assert_eq!(nodes[1].log_time(), end);
    });
}

#[test]
fn deadline_that_never_moves_causes_one_warning() {
    crate::logs::install();
    run(|machines| async move {
        let node = machines.single(Keys::default()).await;
        for _ in 0..120 {
            lifetime(&machines, &node, SECOND / 10).await;
        }
        assert!(!crate::logs::take_warnings().contains("`expire`"));
        set(&node, "stuck", SECOND).await;
        machines.pause(30 * SECOND).await;
        let warnings = crate::logs::take_warnings();
        assert_eq!(
            warnings.matches("`expire` must remove what has expired").count(),
            1,
            "{warnings}"
        );
    });
}
