//! With the default thresholds, the snapshots of a large state cost a bounded share of the work.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::server::{TICK, TestServer};
use crate::config::Config;
use crate::driver::HostShare;
use crate::runtime::{ByteReader, Runtime};
use crate::state::machine::{BoxError, Command, Snapshot, StateMachine};
use crate::storage::{MemorySnapshotStore, SnapshotMeta};

/// A state of which only the size and the durations of its calls matter.
#[derive(Clone, Default)]
struct Weighted {
    bytes: usize,
    /// Whether each command adds its bytes to the state.
    grows: bool,
    /// The duration of each call that applies commands.
    apply_time: Duration,
    write_time: Duration,
    runtime: Option<Arc<dyn Runtime>>,
}

impl Weighted {
    fn of(bytes: usize) -> Self {
        Self { bytes, ..Self::default() }
    }

    async fn spend(&self, time: Duration) {
        if let Some(runtime) = self.runtime.as_ref().filter(|_| !time.is_zero()) {
            runtime.timer(runtime.now() + time).await;
        }
    }
}

#[async_trait]
impl StateMachine for Weighted {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.runtime = Some(runtime);
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.spend(self.apply_time).await;
        if self.grows {
            self.bytes += commands.iter().map(|command| command.data.len()).sum::<usize>();
        }
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(self.clone()))
    }

    async fn restore(&mut self, _: &SnapshotMeta, mut from: ByteReader) -> Result<(), BoxError> {
        self.bytes = from.read_to_end(&mut Vec::new()).await?;
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Snapshot for Weighted {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        self.spend(self.write_time).await;
        Ok(sink.write_all(&vec![0; self.bytes]).await?)
    }
}

/// Returns a leader whose first snapshot contains `state`.
fn leader(state: Weighted, configure: impl FnOnce(&mut Config)) -> TestServer {
    let server = TestServer::uninitialized(|parts| {
        parts.state_machine = Box::new(state);
        configure(&mut parts.config);
    });
    server.wait_for(&mut server.form()).unwrap();
    server.become_leader();
    server
}

/// Applies one step of commands, with `bytes` each.
fn propose(server: &TestServer, bytes: usize) {
    let commands = vec![Bytes::from(vec![0; bytes]); STEP];
    let mut call = server.call(|raft| async move { raft.propose_many(commands).await });
    assert!(server.wait_for(&mut call).iter().all(Result::is_ok));
}

fn taken(server: &TestServer) -> u64 {
    server.raft.status().counters.snapshots_taken
}

/// Returns the number of commands after which the next snapshot is complete.
fn commands_to_snapshot(server: &TestServer, bytes: usize) -> usize {
    let (before, mut commands) = (taken(server), 0);
    while taken(server) == before {
        assert!(commands < 300_000, "no snapshot is taken");
        propose(server, bytes);
        commands += STEP;
    }
    commands
}

#[cfg(feature = "slow-tests")]
#[test]
fn snapshots_take_at_most_twice_the_bytes_of_the_commands() {
    for (bytes, grows) in [(LARGE, false), (10 * LARGE, false), (LARGE, true), (10 * LARGE, true)] {
        let server = leader(Weighted { grows, ..Weighted::of(bytes) }, |_| {});
        for _ in 0..2 {
            let before = server.raft.status().snapshot_bytes as usize;
            let commands = commands_to_snapshot(&server, COMMAND_BYTES) * COMMAND_BYTES;
            let snapshot = server.raft.status().snapshot_bytes as usize;
            assert!(snapshot <= 2 * commands, "{snapshot} bytes for {commands}");
            assert!(commands <= before + 2 * STEP * COMMAND_BYTES, "{commands} after {before}");
        }
    }
}

#[test]
fn small_state_gets_a_snapshot_after_the_default_number_of_commands() {
    for exactly_once in [false, true] {
        let server = leader(Weighted::of(1 << 20), |config| config.exactly_once = exactly_once);
        // With its stored responses, the second snapshot would count as large.
        for _ in 0..3 {
            assert_eq!(commands_to_snapshot(&server, 1), 8_192);
        }
    }
}

#[test]
fn other_thresholds_than_the_defaults_are_obeyed() {
    let server =
        leader(Weighted::of(10 * LARGE), |config| config.snapshot_after_entries = 9 * 1_024);
    assert_eq!(commands_to_snapshot(&server, 1), 9 * 1_024);
    let server = leader(Weighted::of(10 * LARGE), |config| config.snapshot_after_bytes = 1 << 20);
    assert_eq!(commands_to_snapshot(&server, 1_000), STEP);
    let server = leader(Weighted::of(10 * LARGE), |config| config.snapshot_after_time = 50 * TICK);
    assert!(commands_to_snapshot(&server, 1) <= 50 * STEP);
}

/// A restart would otherwise apply these commands for hours.
#[test]
fn slow_commands_cause_a_snapshot_before_they_are_large() {
    let (apply_time, write_time) = (10 * TICK, 100 * TICK);
    let server = leader(Weighted { apply_time, write_time, ..Weighted::of(10 * LARGE) }, |_| {});
    for _ in 0..2 {
        let began = server.sim.elapsed();
        commands_to_snapshot(&server, 1);
        let cycle = server.sim.elapsed() - began;
        assert!((2 * write_time..4 * write_time).contains(&cycle), "{cycle:?}");
    }
}

#[test]
fn postponed_snapshot_keeps_the_log_below_its_limit() {
    let max_log_bytes = 8 << 20;
    let server = leader(Weighted::of(10 * LARGE), |config| config.max_log_bytes = max_log_bytes);
    for _ in 0..2 {
        let commands = commands_to_snapshot(&server, COMMAND_BYTES);
        let log_bytes = (commands * (COMMAND_BYTES + 128)) as u64;
        assert!((max_log_bytes / 2..max_log_bytes * 3 / 4).contains(&log_bytes), "{log_bytes}");
    }
}

#[test]
fn restart_neither_hastens_nor_delays_the_snapshot() {
    let snapshots = Arc::new(MemorySnapshotStore::new());
    let start = |log| {
        let server = TestServer::new(|parts| {
            parts.state_machine = Box::new(Weighted::of(2 * LARGE));
            parts.snapshots = snapshots.clone();
            if let Some(log) = log {
                parts.log = Box::new(log);
            }
        });
        server.become_leader();
        server
    };
    let first = start(None);
    (0..10).for_each(|_| propose(&first, COMMAND_BYTES));
    let second = start(Some(first.log.crash(0)));
    let commands = 10 * STEP + commands_to_snapshot(&second, COMMAND_BYTES);
    assert_eq!(commands, (2 * LARGE / COMMAND_BYTES).next_multiple_of(STEP));
}

#[test]
fn large_group_sleeps_without_a_snapshot_of_a_cheap_log() {
    for (bytes, snapshots) in [(1 << 20, 1), (LARGE, 0)] {
        let host = HostShare::new(64 << 20, 1);
        let server =
            TestServer::in_host(&host, |parts| parts.state_machine = Box::new(Weighted::of(bytes)));
        server.become_leader();
        propose(&server, COMMAND_BYTES);
        for _ in 0..300 {
            server.ticks(1);
            server.run();
        }
        assert_eq!((server.raft.status().is_asleep, taken(&server)), (true, snapshots));
    }
}

/// The size of a state that is just large enough to postpone its snapshots for these commands.
const LARGE: usize = 2 << 20;
const COMMAND_BYTES: usize = 200;
const STEP: usize = 1_024;
