//! A type with its own lock that is replicated, and that follows the membership.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use futures::io::Cursor;
use kontiki::runtime::Smol;
use kontiki::transport::Bound;
use kontiki::{Change, LogId, Membership, Node, Replicate, Replicated, blocking};
use kontiki_transport_memory::Network;

use crate::harness::address;
use crate::machines::{LIMIT, Machines, SECOND, run, start};

#[derive(Default)]
struct Db {
    /// The commands, and the numbers of members and voters after each change.
    lines: Mutex<Vec<String>>,
    /// A part that differs between servers.
    restorations: AtomicU64,
}

impl Db {
    fn lines(&self) -> Vec<String> {
        self.lines.lock().unwrap().clone()
    }

    fn last(&self) -> String {
        self.lines().pop().unwrap()
    }
}

impl Replicate for Db {
    type Command = String;
    type Response = u64;
    type Snapshot = Vec<String>;

    fn apply(&self, _: LogId, line: String) -> u64 {
        self.lines.lock().unwrap().push(line);
        self.restorations.load(Ordering::Relaxed)
    }

    fn membership_changed(&self, at: LogId, new: &Membership) {
        let line = format!("{} of {} at {}", new.voters().count(), new.members().count(), at.index);
        self.lines.lock().unwrap().push(line);
    }

    fn snapshot(&self) -> Vec<String> {
        self.lines()
    }

    fn restore(&self, lines: Vec<String>) {
        self.restorations.fetch_add(1, Ordering::Relaxed);
        *self.lines.lock().unwrap() = lines;
    }
}

async fn member(machines: &Machines, n: u64) -> Node<Replicated<Db>> {
    start(machines.member(n, Replicated::new(Db::default()))).await
}

#[test]
fn value_of_the_program_is_changed_in_place() {
    run(|machines| async move {
        let db = Arc::new(Db::default());
        let (node, mut backup) = (machines.single(Arc::clone(&db).into()).await, Vec::new());
        let node: Node<Replicated<Db>> = node;
        assert_eq!(node.propose(&"a".to_owned()).await, Ok(0));
        node.raft().backup(&mut backup).await.unwrap();
        node.propose(&"b".to_owned()).await.unwrap();
        assert_eq!(db.last(), "b");
        node.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap();
        assert_eq!(db.last(), "a");
        assert_eq!(node.propose(&"c".to_owned()).await, Ok(1), "its other parts stay");

        machines.sim.kill(1);
        let restarted = machines.single(Replicated::new(Db::default())).await;
        assert_eq!(restarted.read(|db| db.lines()).await.unwrap(), db.lines());
    });
}

#[test]
fn all_states_see_membership_changes_at_the_same_positions() {
    run(|machines| async move {
        let mut nodes = join_all((1..=3).map(|n| member(&machines, n))).await;
        machines.pause(SECOND).await;
        let lines = nodes[0].read(|db| db.lines()).await.unwrap();
        let activation = nodes[0].status().membership.index();
        assert_eq!(lines, [format!("3 of 3 at {activation}")], "earlier changes are omitted");

        let joining = machines.builder(4, Replicated::new(Db::default())).cluster([address(1)]);
        nodes.push(start(joining).await);
        let all_vote = |db: &Replicated<Db>| db.last().starts_with("4 of 4").then_some(());
        nodes[0].wait_until(LIMIT, all_vote).await.unwrap();
        nodes[0].propose(&"between".to_owned()).await.unwrap();
        let demoted = nodes[0].raft().change_membership(Change::Demote(nodes[3].raft().id())).await;
        let demoted = demoted.unwrap().index();
        machines.sim.kill(2);
        nodes[1] = member(&machines, 2).await;

        let all = join_all(nodes.iter().map(|node| node.read(|db| db.lines()))).await;
        assert!(all.iter().all(|lines| *lines == all[0]), "{all:?}");
        let end = ["between".to_owned(), format!("3 of 4 at {demoted}")];
        assert!(all[0].as_ref().unwrap().ends_with(&end), "{all:?}");
    });
}

#[test]
fn threads_without_async_code_use_a_node() {
    let transport = Bound::new(Network::new(Smol::new()).endpoint("a"), "a");
    let node = Node::builder(Smol::new(), Replicated::new(Db::default())).transport(transport);
    // The requests run in real time, and must not time out on a busy machine.
    let node = node.configure(|config| config.request_timeout = Duration::from_secs(300));
    let node = blocking::block_on(node.in_memory().single_server().start()).unwrap();
    assert_eq!(blocking::block_on(node.propose(&"a".to_owned())), Ok(0));
    assert_eq!(blocking::block_on(node.read(|db| db.last())).unwrap(), "a");
    blocking::block_on(node.shutdown()).unwrap();
}
