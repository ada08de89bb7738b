//! Callers that stop waiting and then continue. Each test drops a call at every point at which it
//! waits, on the leader and on a follower, in virtual time.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures::future::{BoxFuture, join};
use futures::io::Cursor;
use kontiki::runtime::sim::Sim;
use kontiki::storage::FileStoreConfig;
use kontiki::{Change, CommandId, Config, EventKind, Member, Node, StopReason};
use kontiki_transport_tcp::Tcp;

use crate::harness::{Cluster, Journal, address, id, member};
use crate::network::TestNetwork;

/// The point at which a call is dropped: 0 is before its first poll, 1 after it, 2 when it has been
/// woken, 3 after its second poll, and so on.
#[derive(Clone)]
struct Cut {
    at: usize,
    was_reached: Arc<AtomicBool>,
}

impl Cut {
    /// Calls `test` for each point, until the call ends before it.
    fn each(mut test: impl FnMut(Self)) {
        for at in 0.. {
            let cut = Self { at, was_reached: Arc::default() };
            test(cut.clone());
            if !cut.was_reached.load(Ordering::Relaxed) {
                return assert!(at > 1, "the call never waits");
            }
        }
    }

    /// Returns the result of a call, or `None` if it was dropped.
    async fn run<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        let (mut call, mut point) = (pin!(call), 0);
        let result = poll_fn(|cx| {
            if point < self.at
                && let Poll::Ready(result) = call.as_mut().poll(cx)
            {
                return Poll::Ready(Some(result));
            }
            point += 2;
            if point > self.at { Poll::Ready(None) } else { Poll::Pending }
        });
        let result = result.await;
        self.was_reached.store(result.is_none(), Ordering::Relaxed);
        result
    }

    fn has_begun(&self) -> bool {
        self.at > 0
    }

    /// Returns `lines`, without the first `count` ones if their call has never begun.
    fn expected(&self, count: usize, lines: &[&str]) -> Vec<String> {
        let skipped = if self.has_begun() { 0 } else { count };
        lines[skipped..].iter().map(|line| (*line).to_owned()).collect()
    }
}

/// A test with a cluster and the number of the server at which it makes the call.
type Test = for<'a> fn(&'a mut Cluster, u64, Cut) -> BoxFuture<'a, ()>;

fn at_each_point(test: Test) {
    at_each_point_with(|_| {}, test);
}

/// Runs a test for each point and role. Afterwards, all servers must work and have the same state.
fn at_each_point_with(configure: fn(&mut Config), test: Test) {
    for on_leader in [true, false] {
        Cut::each(|cut| {
            let sim = Sim::new(42);
            let mut cluster = Cluster::new(sim.process(0), TestNetwork::memory(sim.process(0)));
            configure(&mut cluster.config);
            let run = async move {
                let leader = cluster.form(3).await;
                cluster.settle(leader).await;
                let n = if on_leader { leader } else { cluster.others(leader)[0] };
                cluster.settle(n).await;
                test(&mut cluster, n, cut).await;
                for n in cluster.servers.keys() {
                    cluster.write(*n, "last").await;
                }
                let lines = lines(&cluster, n).await;
                assert!(cluster.servers.keys().all(|other| cluster.lines(*other) == lines));
            };
            sim.run_until(Duration::from_secs(600), run).unwrap();
        });
    }
}

/// Returns the lines of a server when no earlier call can have an effect any more.
async fn lines(cluster: &Cluster, n: u64) -> Vec<String> {
    cluster.pause(200).await;
    cluster.lines(n)
}

fn line(text: &str) -> String {
    text.to_owned()
}

#[test]
fn session_applies_a_dropped_command_before_the_next() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let mut session = cluster.node(n).session().await.unwrap();
            cut.run(session.propose(&line("a"))).await;
            let expected = cut.expected(1, &["a", "b"]);
            assert_eq!(session.propose(&line("b")).await, Ok(expected.len()));
            assert_eq!(lines(cluster, n).await, expected);
        })
    });
}

#[test]
fn session_applies_a_dropped_and_repeated_command_once() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let mut session = cluster.node(n).session().await.unwrap();
            if cut.run(session.propose(&line("a"))).await.is_none() {
                // The client continues at another server.
                session = cluster.node(cluster.others(n)[0]).resume_session(session.next_id());
                assert_eq!(session.propose(&line("a")).await, Ok(1));
            }
            assert_eq!(session.propose(&line("b")).await, Ok(2));
            assert_eq!(lines(cluster, n).await, ["a", "b"]);
        })
    });
}

/// The dropped call may still repeat the first command, or already propose the second one.
#[test]
fn session_survives_two_dropped_calls() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let mut session = cluster.node(n).session().await.unwrap();
            Cut { at: 1, was_reached: Arc::default() }.run(session.propose(&line("a"))).await;
            cut.run(session.propose(&line("b"))).await;
            let count = session.propose(&line("c")).await.unwrap();
            let lines = lines(cluster, n).await;
            assert!(lines == ["a", "c"] || lines == ["a", "b", "c"], "{lines:?}");
            assert_eq!(count, lines.len());
        })
    });
}

#[test]
fn dropped_command_with_an_id_is_applied_once() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let node = cluster.node(n);
            let id =
                CommandId { session: node.raft().register_session().await.unwrap(), number: 1 };
            cut.run(node.propose_once(id, &line("a"))).await;
            assert_eq!(node.propose_once(id, &line("a")).await, Ok(1));
            assert_eq!(lines(cluster, n).await, ["a"]);
        })
    });
}

/// With `exactly_once`, the first call also registers the session of the node.
#[test]
fn dropped_commands_are_not_cancelled() {
    let one: Test = |cluster, n, cut| {
        Box::pin(async move {
            cut.run(cluster.node(n).propose(&line("a"))).await;
            assert_eq!(lines(cluster, n).await, cut.expected(1, &["a"]));
        })
    };
    let many: Test = |cluster, n, cut| {
        Box::pin(async move {
            cut.run(cluster.node(n).propose_many(&["a", "b"].map(line))).await;
            assert_eq!(lines(cluster, n).await, cut.expected(2, &["a", "b"]));
        })
    };
    for test in [one, many] {
        at_each_point(test);
        at_each_point_with(|config| config.exactly_once = true, test);
    }
}

#[test]
fn dropped_reads_do_not_affect_later_ones() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let (node, other) = (cluster.node(n), cluster.others(n)[1]);
            let wait = |count| {
                let has_lines = move |journal: &Journal| (journal.0.len() >= count).then_some(());
                node.wait_until(Duration::from_secs(5), has_lines)
            };
            let write = async |text| {
                cluster.pause(100).await;
                cluster.write(other, text).await
            };
            join(cut.run(wait(1)), write("a")).await;
            assert_eq!(node.read(|journal| journal.0.len()).await, Ok(1));
            assert_eq!(join(wait(2), write("b")).await.0, Ok(()));
        })
    });
}

#[test]
fn dropped_subscriber_loses_no_event() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let node = cluster.node(n);
            let mut events = node.subscribe(node.read_with_position(|_| ()).await.unwrap().1);
            let first = match join(cut.run(events.next()), cluster.write(n, "a")).await.0 {
                Some(first) => first,
                None => events.next().await,
            };
            let second = join(events.next(), cluster.write(n, "b")).await.0;
            assert_eq!([first, second].map(|one| one.unwrap().unwrap().events), [["a"], ["b"]]);
        })
    });
}

#[test]
fn dropped_reader_loses_no_event_of_the_node() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let raft = cluster.raft(n);
            let mut events = raft.events();
            while events.try_next().is_some() {}
            let event = match join(cut.run(events.next()), raft.snapshot()).await.0 {
                Some(event) => event,
                None => events.next().await,
            };
            assert!(matches!(event.unwrap().kind, EventKind::SnapshotTaken { .. }));
        })
    });
}

#[test]
fn dropped_watcher_loses_no_change() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let raft = cluster.raft(n);
            let mut watch = raft.watch();
            if join(cut.run(watch.changed()), raft.snapshot()).await.0.is_none() {
                watch.changed().await;
            }
        })
    });
}

#[test]
fn dropped_change_blocks_no_later_one() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let raft = cluster.raft(n);
            let add = |n| raft.change_membership(Change::Add(Member::learner(id(n), address(n))));
            cut.run(add(4)).await;
            let membership = add(5).await.unwrap();
            assert_eq!(membership.member(id(4)).is_some(), cut.has_begun());
        })
    });
}

#[test]
fn dropped_transfer_blocks_no_later_one() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let (raft, leader) = (cluster.raft(n), cluster.leader().await);
            let target = cluster.others(leader)[1];
            cut.run(raft.transfer_leadership(id(target))).await;
            cluster.pause(500).await;
            assert_eq!(cluster.leader().await, if cut.has_begun() { target } else { leader });
            raft.transfer_leadership(id(n)).await.unwrap();
        })
    });
}

/// A backup also takes a snapshot.
#[test]
fn dropped_backup_blocks_no_later_one() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            let raft = cluster.raft(n);
            cluster.write(n, "a").await;
            cut.run(raft.backup(&mut Vec::new())).await;
            cluster.write(n, "b").await;
            let mut backup = Vec::new();
            raft.backup(&mut backup).await.unwrap();
            raft.restore(Box::pin(Cursor::new(backup))).await.unwrap();
            assert_eq!(lines(cluster, n).await, ["a", "b"]);
        })
    });
}

/// The leader ends an abandoned restoration after the request timeout.
#[test]
fn dropped_restoration_is_complete_or_has_no_effect() {
    let configure = |config: &mut Config| config.request_timeout = Duration::from_secs(1);
    at_each_point_with(configure, |cluster, n, cut| {
        Box::pin(async move {
            let (raft, mut backup) = (cluster.raft(n), Vec::new());
            cluster.write(n, "a").await;
            raft.backup(&mut backup).await.unwrap();
            cluster.write(n, "b").await;
            let result = cut.run(raft.restore(Box::pin(Cursor::new(backup)))).await;
            cluster.pause(1_500).await;
            let lines = cluster.lines(n);
            assert!(lines == ["a"] || result.is_none() && lines == ["a", "b"], "{lines:?}");
        })
    });
}

#[test]
fn dropped_join_continues() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            cluster.start(4).await;
            let raft = cluster.raft(4);
            cut.run(raft.join([address(n)])).await;
            if !cut.has_begun() {
                raft.join([address(n)]).await.unwrap();
            }
            raft.ready(Duration::from_secs(10)).await.unwrap();
        })
    });
}

#[test]
fn dropped_shutdown_continues() {
    at_each_point(|cluster, n, cut| {
        Box::pin(async move {
            cut.run(cluster.raft(n).shutdown()).await;
            cluster.pause(1_000).await;
            let expected = cut.has_begun().then_some(StopReason::Shutdown);
            assert_eq!(cluster.raft(n).status().stop_reason, expected);
            cluster.start(n).await;
            cluster.raft(n).ready(Duration::from_secs(10)).await.unwrap();
        })
    });
}

#[test]
fn dropped_bootstrap_continues() {
    Cut::each(|cut| {
        let sim = Sim::new(42);
        let mut cluster = Cluster::new(sim.process(0), TestNetwork::memory(sim.process(0)));
        let run = async move {
            cluster.start(1).await;
            let raft = cluster.raft(1);
            cut.run(raft.bootstrap(vec![member(1)], "test")).await;
            let is_ready = raft.ready(Duration::from_secs(10)).await.is_ok();
            assert_eq!(is_ready, cut.has_begun());
        };
        sim.run_until(Duration::from_secs(600), run).unwrap();
    });
}

#[test]
fn dropped_start_frees_the_directory_and_the_address() {
    Cut::each(|cut| {
        let sim = Sim::new(42);
        let [first, second] = [(); 2].map(|()| {
            let builder = Node::builder(sim.process(1), Journal::default()).data_dir("data");
            let builder = builder.store_config(FileStoreConfig { segment_bytes: 64 << 10 });
            builder.transport(Tcp::listen("10.0.0.1:4647")).single_server()
        });
        let run = async move {
            drop(cut.run(first.start()).await);
            let node = second.start().await.unwrap_or_else(|error| panic!("{}: {error}", cut.at));
            assert_eq!(node.propose(&line("a")).await, Ok(1));
        };
        sim.run_until(Duration::from_secs(600), run).unwrap();
    });
}
