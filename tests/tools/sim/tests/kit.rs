//! The kit calls the optional methods of a user's state machine, with the user's own bytes.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxResult, Command, Companion, Decoder, LogId, LogTime, Peers, Snapshot, StateMachine,
};
use kontiki_sim::kit::{self, Workload};
use kontiki_sim::{DiskKind, Kind, Options, Rng};

#[test]
fn envelopes_of_a_companion_reach_the_state_machine() {
    let application = Application { has_companion: true, ..Application::default() };
    application.run_and_expect(&["envelope of a client", "envelope of the companion"]);
}

#[test]
fn decoder_and_checked_restore_receive_the_bytes_of_the_application() {
    Application::default().run_and_expect(&["check_command", "check_snapshot", "restore_checked"]);
}

#[test]
fn periodic_deadline_is_no_violation() {
    // A companion ensures a data version with deadlines.
    let application =
        Application { has_companion: true, has_deadline: true, ..Application::default() };
    application.run_and_expect(&["expire"]);
}

/// The workload, the companion and the decoder. Clones share their events.
#[derive(Clone, Debug, Default)]
struct Application {
    has_companion: bool,
    has_deadline: bool,
    events: Arc<Mutex<BTreeSet<&'static str>>>,
}

impl Application {
    fn run_and_expect(&self, expected: &[&str]) {
        let seed = (0..).find(|&seed| is_light_with_restores(&Options::from_seed(seed))).unwrap();
        kit::check(Arc::new(self.clone()), seed..seed + 1).unwrap();

        let events = self.events.lock().unwrap();
        assert!(expected.iter().all(|event| events.contains(event)), "seed {seed}: {events:?}");
    }

    fn record(&self, event: &'static str) {
        self.events.lock().unwrap().insert(event);
    }
}

/// Returns whether a run is cheap, restores backups, and has no faults that could prevent that.
fn is_light_with_restores(options: &Options) -> bool {
    let harmless = BTreeSet::from([Kind::Clock, Kind::Restore, Kind::Transfer]);
    let restores = options.kinds.contains(&Kind::Restore) && options.kinds.is_subset(&harmless);
    let is_small = options.voters == 3 && options.state_bytes == 0 && options.snapshot_ms <= 100;
    let has_few_commands = options.think_ms >= 100 && options.burst == 1;
    restores && is_small && has_few_commands && options.disk == DiskKind::Objects
}

impl Workload for Application {
    fn machine(&self) -> Box<dyn StateMachine> {
        Box::new(Counter { application: self.clone(), count: 0, checked: None })
    }

    fn command(&self, _: &mut Rng) -> Bytes {
        Bytes::from_static(COMMAND)
    }
}

impl Companion for Application {
    /// Proposes an envelope of its own, once the cluster uses envelopes.
    fn start(&self, peers: Peers) {
        let raft = peers.raft().clone();
        raft.spawn(move |raft| async move {
            let mut watch = raft.watch();
            let envelopes = kontiki::Version { kontiki: 7, application: 1 };
            while !peers.version().includes(envelopes) && !peers.is_stopping() {
                watch.changed().await;
            }

            for _ in 0..MAX_ATTEMPTS {
                if peers.propose_envelope(Bytes::from_static(COMPANION_ENVELOPE)).await.is_ok() {
                    return;
                }
                watch.changed().await;
            }
        });
    }

    fn wrap(&self, command: &[u8]) -> BoxResult<Bytes> {
        assert_eq!(command, COMMAND);
        Ok(Bytes::from_static(CLIENT_ENVELOPE))
    }

    fn respond(&self, _: &[u8]) -> Option<Bytes> {
        None
    }

    fn has_imported_state(&self) -> bool {
        false
    }
}

#[async_trait]
impl Decoder for Application {
    fn check_command(&self, command: &[u8]) -> BoxResult<()> {
        assert_eq!(command, COMMAND);
        self.record("check_command");
        Ok(())
    }

    async fn check_snapshot(&self, snapshot: ByteReader) -> BoxResult<()> {
        read_count(snapshot).await?;
        self.record("check_snapshot");
        Ok(())
    }
}

/// Counts its commands.
struct Counter {
    application: Application,
    count: u64,
    /// The count in the backup that was checked last.
    checked: Option<u64>,
}

impl Counter {
    fn count_commands(&mut self, commands: &[Command]) -> Vec<Bytes> {
        let before = self.count;
        self.count += commands.len() as u64;
        (before..self.count).map(|count| count.to_string().into()).collect()
    }
}

#[async_trait]
impl StateMachine for Counter {
    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        Some(Arc::new(self.application.clone()))
    }

    fn companion(&self) -> Option<Arc<dyn Companion>> {
        if self.application.has_companion { Some(Arc::new(self.application.clone())) } else { None }
    }

    async fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        assert!(commands.iter().all(|command| command.data == COMMAND));
        Ok(self.count_commands(&commands))
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        for command in &commands {
            match &command.data[..] {
                CLIENT_ENVELOPE => self.application.record("envelope of a client"),
                COMPANION_ENVELOPE => self.application.record("envelope of the companion"),
                unknown => return Err(format!("unknown envelope {unknown:?}").into()),
            }
        }
        Ok(self.count_commands(&commands))
    }

    /// The count also serves as the time of the last expiry in milliseconds.
    fn next_deadline(&self) -> Option<LogTime> {
        let deadline = LogTime::ZERO + Duration::from_millis(self.count + 1_000);
        self.application.has_deadline.then_some(deadline)
    }

    async fn expire(&mut self, _: LogId, now: LogTime) -> BoxResult<()> {
        if self.next_deadline().is_some_and(|deadline| deadline <= now) {
            self.count = now.as_nanos() / 1_000_000;
            self.application.record("expire");
        }
        Ok(())
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        Ok(Box::new(Count(self.count)))
    }

    async fn check(&mut self, snapshot: ByteReader) -> BoxResult<()> {
        self.checked = Some(read_count(snapshot).await?);
        Ok(())
    }

    async fn restore_checked(&mut self, _: &SnapshotMeta) -> BoxResult<bool> {
        self.count = self.checked.take().ok_or("no backup was checked")?;
        self.application.record("restore_checked");
        Ok(true)
    }

    async fn restore(&mut self, _: &SnapshotMeta, snapshot: ByteReader) -> BoxResult<()> {
        self.count = read_count(snapshot).await?;
        Ok(())
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(false)
    }
}

struct Count(u64);

#[async_trait]
impl Snapshot for Count {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> BoxResult<()> {
        Ok(sink.write_all(&self.0.to_le_bytes()).await?)
    }
}

/// Reads a snapshot. Fails if it contains anything but the count.
async fn read_count(mut snapshot: ByteReader) -> BoxResult<u64> {
    let mut bytes = Vec::new();
    snapshot.read_to_end(&mut bytes).await?;
    Ok(u64::from_le_bytes(bytes[..].try_into()?))
}

const COMMAND: &[u8] = b"count";
const CLIENT_ENVELOPE: &[u8] = b"client: count";
const COMPANION_ENVELOPE: &[u8] = b"companion: count";
const MAX_ATTEMPTS: usize = 10;
