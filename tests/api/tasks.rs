//! Tasks that belong to a node, and handlers of its events.

use std::future::pending;
use std::sync::{Arc, Mutex};

use kontiki::{LogId, Node, Publish, State, StopReason, SubscriptionError};

use crate::harness::{Journal, address};
use crate::machines::{SECOND, leader, other_than, run, start};

/// Lines that tasks have written.
#[derive(Clone, Default)]
pub(crate) struct Notes(Arc<Mutex<Vec<String>>>);

impl Notes {
    pub(crate) fn add(&self, line: impl Into<String>) {
        self.0.lock().unwrap().push(line.into());
    }

    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }

    /// Notes its start, and its end when it is dropped.
    pub(crate) async fn work(self, name: String) {
        struct End(Notes, String);
        impl Drop for End {
            fn drop(&mut self) {
                self.0.add(format!("{} ends", self.1));
            }
        }
        self.add(format!("{name} starts"));
        let _end = End(self, name);
        pending().await
    }
}

async fn write<S: State<Command = String>>(node: &Node<S>, line: &str) {
    node.propose(&line.to_owned()).await.unwrap();
}

#[test]
fn tasks_do_not_keep_their_node_running() {
    run(|machines| async move {
        let (node, notes) = (machines.single(Journal::default()).await, Notes::default());
        let (of_task, of_leader) = (notes.clone(), notes.clone());
        node.spawn(|node| async move {
            write(&node, "from a task").await;
            let _clone = node.clone();
            of_task.work("task".into()).await;
        });
        node.spawn_while_leading(move |_, _| of_leader.clone().work("leader".into()));
        node.on_event(|_| {});
        machines.pause(SECOND).await;
        assert_eq!(notes.take(), ["leader starts", "task starts"]);
        assert_eq!(node.read(|journal| journal.0.clone()).await.unwrap(), ["from a task"]);
        drop(node);
        machines.pause(SECOND).await;
        let mut ends = notes.take();
        ends.sort();
        assert_eq!(ends, ["leader ends", "task ends"]);
        assert_eq!(machines.sim.tasks(1), 0);
    });
}

#[test]
fn ended_task_leaves_its_node_running() {
    run(|machines| async move {
        let node = machines.single(Journal::default()).await;
        node.spawn(|_| async {});
        node.spawn(|_| async { panic!("planted") });
        machines.pause(SECOND).await;
        write(&node, "x").await;
        node.spawn(|node| async { drop(node.shutdown().await) });
        assert_eq!(node.stopped().await, StopReason::Shutdown);
    });
}

#[test]
fn task_moves_with_the_leadership() {
    run(|machines| async move {
        let (nodes, notes) = (machines.three::<Journal>().await, Notes::default());
        for (n, node) in (1..).zip(&nodes) {
            let notes = notes.clone();
            node.spawn_while_leading(move |_, leadership| {
                notes.clone().work(format!("{n} in {}", leadership.term))
            });
            // It must start again in the next term.
            node.spawn_while_leading(|node, _| async move {
                write(&node, "elected").await;
            });
        }
        let (old, term) = (leader(&nodes), nodes[0].status().term);
        for to in [other_than(&nodes, old), &nodes[old as usize - 1]] {
            machines.pause(SECOND).await;
            to.raft().transfer_leadership(to.raft().id()).await.unwrap();
        }
        machines.pause(SECOND).await;
        let [first, second, third] = [(old, 0), (old % 3 + 1, 1), (old, 2)]
            .map(|(n, more)| format!("{n} in {}", term + more));
        let mut expected = [first.clone() + " starts", first + " ends", third + " starts"].to_vec();
        expected.extend([second.clone() + " starts", second + " ends"]);
        let mut noted = notes.take();
        noted.sort();
        expected.sort();
        assert_eq!(noted, expected);
        assert_eq!(nodes[0].read(|journal| journal.0.len()).await, Ok(3));
    });
}

#[test]
fn leaders_task_runs_again_after_a_panic() {
    run(|machines| async move {
        let (node, notes) = (machines.single(Journal::default()).await, Notes::default());
        let (starts, sim, began) = (notes.clone(), machines.sim.clone(), machines.sim.elapsed());
        let mut remaining_panics = 3;
        node.spawn_while_leading(move |_, _| {
            starts.add((sim.elapsed() - began).as_secs().to_string());
            remaining_panics -= 1;
            assert_ne!(remaining_panics, 2, "planted before the future");
            async move { assert!(remaining_panics < 0, "planted in the future") }
        });

        machines.pause(100 * SECOND).await;
        assert_eq!(notes.take(), ["0", "1", "3", "7"]);
    });
}

/// Publishes each command, and retains few of them.
#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
struct Channel;

impl State for Channel {
    type Command = String;
    type Response = ();

    fn apply(&mut self, _: LogId, message: String) {
        Self::publish(message);
    }
}

impl Publish for Channel {
    type Event = String;
    const MAX_RETAINED_EVENTS: usize = 2;
}

fn describe(message: Result<String, SubscriptionError>) -> String {
    match message {
        Ok(message) => message,
        Err(SubscriptionError::MissingEvents { .. }) => "gap".to_owned(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn panic_of_a_handler_is_a_gap() {
    run(|machines| async move {
        let (node, notes) = (machines.single(Channel).await, Notes::default());
        let handler = notes.clone();
        node.on_event(move |message| {
            let message = describe(message);
            assert_ne!(message, "b");
            handler.add(message);
        });

        for message in ["a", "b", "c"] {
            write(&node, message).await;
            machines.pause(SECOND).await;
        }
        assert_eq!(notes.take(), ["a", "gap", "c"]);
    });
}

#[test]
fn slow_handler_continues_with_the_retained_events() {
    run(|machines| async move {
        let (node, notes) = (machines.single(Channel).await, Notes::default());
        write(&node, "before").await;
        let handler = notes.clone();
        node.on_event(move |message| handler.add(describe(message)));
        write(&node, "a").await;
        machines.pause(SECOND).await;
        // They are applied together.
        let results = node.propose_many(&["b", "c", "d", "e"].map(str::to_owned)).await;
        assert!(results.iter().all(Result::is_ok));
        machines.pause(SECOND).await;
        write(&node, "f").await;
        machines.pause(SECOND).await;
        assert_eq!(notes.take(), ["a", "gap", "d", "e", "f"]);
    });
}

#[test]
fn handler_continues_after_a_snapshot() {
    run(|machines| async move {
        let builder = |n| machines.member(n, Channel).configure(|all| all.trailing_entries = 0);
        let nodes = futures::future::join_all((1..=3).map(|n| start(builder(n)))).await;
        let (first, notes) = (leader(&nodes), Notes::default());
        let (leader, handler) = (&nodes[first as usize - 1], notes.clone());
        other_than(&nodes, first).on_event(move |message| handler.add(describe(message)));
        machines.network.isolate(&address(first % 3 + 1));
        machines.pause(5 * SECOND).await;
        write(leader, "missed").await;
        leader.raft().snapshot().await.unwrap();
        machines.network.heal();
        machines.pause(5 * SECOND).await;
        write(leader, "next").await;
        machines.pause(SECOND).await;
        assert_eq!(notes.take(), ["gap", "next"]);
    });
}
