//! Log lines at the level `info` and above.

use std::cell::RefCell;
use std::fmt::{Debug, Write as _};
use std::sync::{Arc, Once};
use std::time::Duration;

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use super::fake_transport::FakeTransport;
use super::server::TestServer;
use crate::common::id::{GroupId, LogId};
use crate::config::join_policy::JoinPolicy;
use crate::driver::tests::joining::send_request;
use crate::error::Removed;
use crate::handle::builder::Builder;
use crate::host::{Host, Kind};
use crate::membership::{Change, Member};
use crate::runtime::Runtime as _;
use crate::runtime::sim::Sim;
use crate::storage::FileStoreConfig;
use crate::transport::{Bound, RequestBody};
use crate::typed::{Node, State};

thread_local! {
    static LINES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    /// The fields of all spans, by their ids.
    static SPANS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

const STARTED: &str = "the server has started";

/// Collects the log lines of each thread separately.
struct Logs;

struct Line<'a>(&'a mut String);

impl Visit for Line<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        write!(self.0, "{field}={value:?} ").unwrap();
    }
}

impl Subscriber for Logs {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("kontiki::driver") && *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        let span = event.parent().map(|id| id.into_u64() as usize - 1);
        let fields =
            SPANS.with_borrow(|spans| span.map_or_else(String::new, |id| spans[id].clone()));
        let mut line = format!("{} {fields}", event.metadata().level());
        event.record(&mut Line(&mut line));
        LINES.with_borrow_mut(|lines| lines.push(line));
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let mut fields = String::new();
        attributes.record(&mut Line(&mut fields));
        SPANS.with_borrow_mut(|spans| {
            spans.push(fields);
            Id::from_u64(spans.len() as u64)
        })
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Checks that the lines logged since the last call contain these texts, the id and the name.
fn expect(texts: &[&str]) {
    let lines = LINES.take();
    assert_eq!(lines.len(), texts.len(), "{lines:#?}");
    for (line, text) in lines.iter().zip(texts) {
        let id = "node=00000000-0000-0001-0000-000000000000 name=\"n1\" ";
        assert!(line.contains(text) && line.contains(id), "{line}");
    }
}

/// Returns the lines that were logged since the last call.
pub(super) fn take_lines() -> Vec<String> {
    LINES.take()
}

pub(super) fn install() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| tracing::subscriber::set_global_default(Logs).unwrap());
}

#[test]
fn elections_changes_and_snapshots_are_logged() {
    install();
    let server = TestServer::new(|parts| {
        parts.config.join_policy = JoinPolicy::new().with_secret([7; 16]);
        parts.config.snapshot_after_entries = 4;
    });
    LINES.with_borrow_mut(|lines| lines.retain(|line| !line.contains("reading the log")));
    expect(&[STARTED, "the membership has changed"]);
    server.become_leader();
    expect(&["elected leader in term 2, because no other leader responded"]);
    let change = Change::Remove(3.into());
    let mut removed = server.call(|raft| async move { raft.change_membership(change).await });
    server.wait_for(&mut removed).unwrap();
    expect(&["(removed n3)"]);
    for _ in 0..2 {
        let mut command = server.call(|raft| async move { raft.propose("x").await });
        server.wait_for(&mut command).unwrap();
    }
    server.run();
    expect(&["took a snapshot up to position 2:"]);
    server.become_follower(&[]);
    let leader = "following n2, the leader of term 3";
    expect(&["stopped leading term 2, because another server started an election", leader]);
    let term = server.raft.status().term;
    server.receive_snapshot(2, term, LogId { term, index: 100 });
    server.ticks(1);
    expect(&["installed the leader's snapshot up to position 3:100"]);
    server.inbox().removed(2.into(), Removed::new(101, false));
    expect(&["this server was removed from the cluster"]);
}

#[test]
fn silent_servers_are_logged_once() {
    install();
    let server = TestServer::new(|_| {});
    server.become_leader();
    LINES.take();
    let run = |responding: &[u64]| {
        for _ in 0..600 {
            server.ticks(1);
            server.respond_as(responding);
        }
    };
    run(&[2]);
    expect(&["the server n3 does not respond"]);
    run(&[2, 3]);
    expect(&["the server n3 responds again"]);
    run(&[]);
    let lines = LINES.take();
    assert_eq!(lines.len(), 4, "it steps down, and names each server and both: {lines:#?}");
    let is_summary = |line: &&String| line.contains("no quorum of the voters: no response");
    let summary = lines.iter().find(is_summary).unwrap();
    assert!(
        summary.starts_with("WARN") && summary.contains("no response from n2, n3 "),
        "{summary}"
    );
}

/// An unknown host can send any number of requests to join.
#[test]
fn rejected_servers_are_logged_once_a_second() {
    install();
    let server = TestServer::new(|parts| {
        parts.config.join_policy = JoinPolicy::new().with_secret([7; 16]);
        // It must not notice that the other members are silent.
        parts.config.election_timeout = Duration::from_secs(10);
        parts.config.request_timeout = Duration::from_secs(30);
    });
    LINES.take();
    for second in 0..2 {
        for number in 0..50 {
            let member = Member::voter(4.into(), "a4").with_name("n4");
            send_request(&server, 50 * second + number, RequestBody::Join { member, proof: None });
        }
        expect(&["at \"a4\", which wants to join: its join secret is wrong"]);
        server.ticks(60);
    }
}

#[derive(Clone, serde::Deserialize, serde::Serialize)]
struct Nothing;

impl State for Nothing {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: LogId, (): ()) {}
}

#[test]
fn ignored_settings_are_logged() {
    install();
    let sim = Sim::new(1);
    let builder = Node::builder(sim.process(1), Nothing)
        .in_memory()
        .store_config(FileStoreConfig::default())
        .transport(Bound::new(Arc::new(FakeTransport::default()), "a1"))
        .name("n1")
        .configure(|config| {
            (config.id, config.address) = (Some(1.into()), "a2".to_owned());
            (config.snapshot_after_entries, config.max_log_bytes) = (0, 1 << 20);
            config.application_version = 2;
        });
    let _node = sim.run_until(Duration::from_secs(1), builder.start()).unwrap().unwrap();
    expect(&[
        STARTED,
        "Config::max_log_bytes is ignored: the log has no limit",
        "Builder::store_config is ignored: the log is in memory",
        "Config::address is ignored: the transport determines the address, \"a1\"",
        "State::VERSION is ignored: Config::application_version is 2",
    ]);
}

fn single_server(sim: &Sim, name: &str) -> Builder<Node<Nothing>> {
    let transport = Bound::new(Arc::new(FakeTransport::default()), "a1");
    let builder = Node::builder(sim.process(1), Nothing).data_dir("data").transport(transport);
    builder.name(name).single_server()
}

/// Returns the lines about a start since the last call.
fn start_lines() -> Vec<String> {
    LINES.take().into_iter().filter(|line| line.contains(STARTED)).collect()
}

#[test]
fn start_is_logged_with_the_restored_position() {
    install();
    let sim = Sim::new(1);
    let (first, second) = (single_server(&sim, "n1"), single_server(&sim, "n1"));
    let restart = async {
        let node = first.start().await.unwrap();
        node.propose(&()).await.unwrap();
        let snapshot = node.raft().snapshot().await.unwrap();
        node.shutdown().await.unwrap();
        second.start().await.unwrap();
        snapshot.log_id
    };
    let restored = sim.run_until(Duration::from_secs(60), restart).unwrap();
    let lines = start_lines();
    assert_eq!(lines.len(), 2, "{lines:#?}");
    let (version, restored) = (env!("CARGO_PKG_VERSION"), format!("restored={restored} "));
    for text in [&format!(" version={version} "), "address=\"a1\" ", "directory=data ", &restored] {
        assert!(lines[1].contains(text), "no {text} in {}", lines[1]);
    }
}

#[test]
fn start_logs_what_it_loads() {
    install();
    let sim = Sim::new(1);
    let (first, second) = (single_server(&sim, "n1"), single_server(&sim, "n1"));
    let restart = async {
        let node = first.start().await.unwrap();
        node.propose(&()).await.unwrap();
        let snapshot = node.raft().snapshot().await.unwrap();
        node.shutdown().await.unwrap();
        LINES.take();
        second.start().await.unwrap();
        snapshot
    };
    let snapshot = sim.run_until(Duration::from_secs(60), restart).unwrap();

    let lines = LINES.take();
    let loading = format!("loading a snapshot of {} bytes", snapshot.size_bytes);
    for (line, text) in lines.iter().zip(["reading the log", &loading, STARTED]) {
        assert!(line.contains(text), "{lines:#?}");
    }
}

#[test]
fn stored_name_cannot_control_a_terminal_or_forge_a_line() {
    install();
    let sim = Sim::new(1);
    let name = "n1\n INFO forged\u{1b}[2J";
    let (first, second) = (single_server(&sim, name), single_server(&sim, "n1"));
    let third = single_server(&sim, name);
    let clock = sim.process(0);
    let renames = async move {
        for builder in [first, second, third] {
            let node = builder.start().await.unwrap();
            node.propose(&()).await.unwrap();
            clock.timer(clock.now() + Duration::from_secs(5)).await;
            node.shutdown().await.unwrap();
        }
    };
    sim.run_until(Duration::from_secs(60), renames).unwrap();

    let lines = LINES.take();
    let escaped = r"(updated n1\n INFO forged\u001b[2J)";
    assert!(lines.iter().any(|line| line.contains(escaped)), "{lines:#?}");
    assert!(!lines.concat().contains(char::is_control), "{lines:#?}");
}

#[test]
fn host_logs_its_start_once() {
    install();
    let sim = Sim::new(1);
    let transport = Bound::new(Arc::new(FakeTransport::default()), "a1");
    let builder = Host::builder(sim.process(1)).data_dir("data").transport(transport);
    let builder = builder.kind(Kind::new("empty", |_| Nothing).replicas(1)).single_server();
    let start = async {
        let host = builder.start().await.unwrap();
        host.ready(Duration::from_secs(30)).await.unwrap();
        host.create(GroupId(1), "empty").await.unwrap();
    };
    sim.run_until(Duration::from_secs(60), start).unwrap();
    let lines = start_lines();
    assert!(lines.len() == 1 && lines[0].contains("directory=data "), "{lines:#?}");
}
