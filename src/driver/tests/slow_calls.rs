//! Slow calls cause a warning, and another one whenever their duration has doubled.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;

use super::logs::{install, take_lines};
use super::server::TestServer;
use crate::runtime::{BoxFuture, ByteReader, Runtime, Timer, yield_now};
use crate::state::blocking::Captured;
use crate::state::machine::{BoxError, Command, Snapshot, StateMachine};
use crate::storage::SnapshotMeta;

/// A runtime whose clock also advances while a task blocks its thread.
#[derive(Debug)]
struct Blockable {
    runtime: Arc<dyn Runtime>,
    blocked_ms: AtomicU64,
}

impl Blockable {
    fn blocked(&self) -> Duration {
        Duration::from_millis(self.blocked_ms.load(Ordering::Relaxed))
    }
}

impl Runtime for Blockable {
    fn spawn(&self, task: BoxFuture<'static>) {
        self.runtime.spawn(task);
    }

    fn now(&self) -> Instant {
        self.runtime.now() + self.blocked()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        self.runtime.timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        self.runtime.spawn_blocking(work)
    }
}

/// Each command has two bytes: the milliseconds for which it blocks, and for which it waits.
struct Slow {
    runtime: Arc<Blockable>,
    capture_time: Duration,
}

impl Slow {
    async fn wait(&self, time: Duration) {
        let runtime = &self.runtime.runtime;
        runtime.timer(runtime.now() + time).await;
    }
}

#[async_trait]
impl StateMachine for Slow {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        for command in &commands {
            self.runtime.blocked_ms.fetch_add(command.data[0].into(), Ordering::Relaxed);
            self.wait(Duration::from_millis(command.data[1].into())).await;
            yield_now().await;
        }
        self.capture_time = Duration::from_millis(250);
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.wait(self.capture_time).await;
        let (size, runtime, threads) = Default::default();
        Ok(Box::new(Captured { write: Box::new(|_| Ok(())), size, runtime, threads }))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

fn leader() -> TestServer {
    install();
    let server = TestServer::new(|parts| {
        let runtime = Arc::clone(&parts.runtime);
        let runtime = Arc::new(Blockable { runtime, blocked_ms: AtomicU64::new(0) });
        parts.runtime = runtime.clone();
        parts.state_machine = Box::new(Slow { runtime, capture_time: Duration::ZERO });
    });
    server.become_leader();
    server
}

fn propose(server: &TestServer, commands: Vec<[u8; 2]>) {
    let commands = commands.into_iter().map(|command| command.to_vec());
    let mut call = server.call(|raft| async move { raft.propose_many(commands).await });
    assert!(server.wait_for(&mut call).iter().all(Result::is_ok));
}

/// Returns the warnings about slow calls since the last call.
fn warnings() -> Vec<String> {
    take_lines().into_iter().filter(|it| it.starts_with("WARN") && it.contains(" took ")).collect()
}

#[test]
fn apply_that_blocks_the_executor_is_reported_once() {
    let server = leader();
    propose(&server, vec![[0, 0], [120, 0], [0, 0]]);
    propose(&server, vec![[120, 0]]);
    let [warning] = &warnings()[..] else { panic!("there is not exactly one warning") };
    assert!(
        warning.contains("`apply` took 120 ms and blocked") && warning.contains("SMOL_THREADS")
    );
}

#[test]
fn warning_is_repeated_when_the_duration_has_doubled() {
    let server = leader();
    for ms in [100, 199, 200, 255] {
        propose(&server, vec![[ms, 0]]);
    }
    let [first, second] = &warnings()[..] else { panic!("there are not exactly two warnings") };
    assert!(first.contains("took 100 ms") && second.contains("took 200 ms"));
}

#[test]
fn snapshot_event_has_its_durations() {
    let server = leader();
    propose(&server, vec![[0, 0]]);
    server.wait_for(&mut server.call(|raft| async move { raft.snapshot().await })).unwrap();
    let lines = take_lines().concat();
    assert!(lines.contains("bytes (in 250 ms; commands waited 250 ms)"), "{lines}");
}

#[test]
fn slow_command_is_reported_but_a_long_list_of_fast_ones_is_not() {
    let server = leader();
    propose(&server, vec![[0, 10]; 30]);
    assert_eq!(warnings(), [""; 0]);
    propose(&server, vec![[0, 150]]);
    let [warning] = &warnings()[..] else { panic!("there is not exactly one warning") };
    assert!(warning.contains("`apply` took 150 ms for each command"), "{warning}");
}

#[test]
fn slow_capture_is_reported_once() {
    let server = leader();
    for _ in 0..2 {
        propose(&server, vec![[0, 0]]);
        server.wait_for(&mut server.call(|raft| async move { raft.snapshot().await })).unwrap();
    }
    let [warning] = &warnings()[..] else { panic!("there is not exactly one warning") };
    assert!(warning.contains("for a snapshot took 250 ms") && warning.contains("persistent map"));
}
