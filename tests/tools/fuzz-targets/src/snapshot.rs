//! Snapshots in files, and the installation of a snapshot from a stream. A listed snapshot is
//! complete, a read returns the written bytes or an error, and a node has either the old or the new
//! state.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::executor::block_on;
use futures::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::sim::Sim;
use kontiki::storage::{
    FileSnapshotStore, MemoryLogStore, SnapshotMeta, SnapshotSink, SnapshotStore, StorageError,
};
use kontiki::transport::{Message, StreamRejected};
use kontiki::{Config, GroupId, LogId, Member, Parts, Raft, fuzzing};
use sha2::{Digest as _, Sha256};

use crate::disk::{Disk, Image};
use crate::input::Input;
use crate::stub::{ReceiveOnlyTransport, State, lock};
use crate::{Target, meter, wire};

pub(crate) const TARGET: Target = Target { name: "snapshot", run, seeds, words: &[] };

fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    meter::within(MAX_MEMORY, || match input.below(4) {
        0 | 1 => write(&mut input),
        2 => disk_damage(&mut input),
        _ => install(&mut input),
    });
}

/// A store and its expected content.
struct Store {
    disk: Disk,
    store: FileSnapshotStore,
    model: BTreeMap<LogId, Vec<u8>>,
}

impl Store {
    fn new() -> Self {
        let disk = Disk::default();
        let store = open(&disk);
        Self { disk, store, model: BTreeMap::new() }
    }

    fn check(&self) {
        let listed = block_on(self.store.list()).expect("an undamaged store can be listed");
        let expected = self.model.iter().rev().map(|(at, content)| meta(*at, content.len()));
        assert!(listed.iter().cloned().eq(expected), "{listed:?}");
        for meta in &listed {
            let whole = &self.model[&meta.log_id];
            assert_eq!(&read(&self.store, meta, 0).0, whole);
        }
    }
}

/// Writes several snapshots concurrently, removes and reads them, with occasional power failures.
fn write(input: &mut Input<'_>) {
    let mut store = Store::new();
    let mut sinks: Vec<(LogId, Vec<u8>, Box<dyn SnapshotSink>)> = Vec::new();
    for _ in 0..MAX_STEPS {
        if input.is_empty() {
            break;
        }
        match input.below(8) {
            0 | 1 if sinks.len() < 3 => {
                let at = random_log_id(input);
                let sink = block_on(store.store.create(meta(at, 0))).expect("no fault is injected");
                sinks.push((at, Vec::new(), sink));
            }
            2 | 3 if !sinks.is_empty() => {
                let index = input.below(sinks.len());
                let (at, content, sink) = &mut sinks[index];
                let more = pattern(*at, content.len(), input.pick(&SIZES));
                block_on(sink.write_all(&more)).expect("no fault is injected");
                content.extend_from_slice(&more);
            }
            4 if !sinks.is_empty() => {
                let (at, content, sink) = sinks.swap_remove(input.below(sinks.len()));
                let done = block_on(sink.commit()).expect("no fault is injected");
                assert_eq!(done, meta(at, content.len()));
                store.model.insert(at, content);
            }
            5 if !sinks.is_empty() => drop(sinks.swap_remove(input.below(sinks.len()))),
            6 => {
                let at = random_log_id(input);
                block_on(store.store.remove(&meta(at, 0)))
                    .expect("removing a missing snapshot succeeds");
                store.model.remove(&at);
            }
            _ => power_cut(&mut store, &mut sinks, input),
        }
        store.check();
    }
}

/// Simulates a power failure during the commit or the removal of a snapshot, or between operations.
fn power_cut(
    store: &mut Store,
    sinks: &mut Vec<(LogId, Vec<u8>, Box<dyn SnapshotSink>)>,
    input: &mut Input<'_>,
) {
    store.disk.stop_after(input.below(6));
    let mut without = store.model.clone();
    let mut with = store.model.clone();
    match input.below(3) {
        0 if !sinks.is_empty() => {
            let (at, content, sink) = sinks.swap_remove(input.below(sinks.len()));
            let done = block_on(sink.commit()).is_ok();
            with.insert(at, content);
            without = if done { with.clone() } else { without };
        }
        1 => {
            let at = random_log_id(input);
            let done = block_on(store.store.remove(&meta(at, 0))).is_ok();
            with.remove(&at);
            without = if done { with.clone() } else { without };
        }
        _ => {}
    }
    sinks.clear();
    store.disk.crash(input);
    store.store = open(&store.disk);
    let listed = block_on(store.store.list()).expect("a store can be listed after a power failure");
    let found: BTreeMap<_, _> =
        listed.iter().map(|meta| (meta.log_id, read(&store.store, meta, 0).0)).collect();
    assert!(found == with || found == without, "neither the old nor the new list: {listed:?}");
    store.model = found;
    let left = store.disk.image().into_keys().filter(|name| name.starts_with("tmp-")).count();
    assert_eq!(left, 0, "recovery removes incomplete snapshots");
}

/// Damages synced data, and checks that reads return only written bytes.
fn disk_damage(input: &mut Input<'_>) {
    let mut store = Store::new();
    for _ in 0..1 + input.below(2) {
        let at = random_log_id(input);
        let content = pattern(at, 0, input.pick(&SIZES));
        let mut sink = block_on(store.store.create(meta(at, 0))).expect("no fault is injected");
        block_on(sink.write_all(&content)).expect("no fault is injected");
        block_on(sink.commit()).expect("no fault is injected");
        store.model.insert(at, content);
    }
    let mut image = store.disk.image();
    for _ in 0..1 + input.below(2) {
        damage(&mut image, input);
    }
    let damaged = open(&Disk::of(&image));
    let listed = match block_on(damaged.list()) {
        Ok(listed) => listed,
        Err(StorageError::Corrupt { .. }) => return,
        Err(error) => panic!("damage must be reported as `Corrupt`, not as: {error}"),
    };
    let different: BTreeSet<_> = listed.iter().map(|meta| meta.log_id).collect();
    assert_eq!(different.len(), listed.len(), "one snapshot is listed twice: {listed:?}");
    for found in listed {
        let whole = store.model.get(&found.log_id).expect("only written snapshots are listed");
        assert_eq!(found, meta(found.log_id, whole.len()));
        let from = input.pick(&[0, 0, 1, 65_535, 65_536, 70_000]).min(whole.len());
        let (bytes, is_complete) = read(&damaged, &found, from);
        assert!(whole[from..].starts_with(&bytes), "the content differs from the written bytes");
        assert!(!is_complete || from + bytes.len() == whole.len(), "the content ends too early");
    }
}

fn damage(image: &mut Image, input: &mut Input<'_>) {
    let names: Vec<String> = image.keys().cloned().collect();
    let name = &names[input.below(names.len())];
    let other = image[&names[input.below(names.len())]].clone();
    let data = image.get_mut(name).expect("the name is from the listing");
    let at = match input.below(4) {
        0 => input.number() as usize % data.len().max(1),
        1 => data.len().saturating_sub(1 + input.below(64)),
        _ => CHUNK * input.below(3) + input.below(8),
    };
    let at = at.min(data.len());
    let len = input.pick(&[1, 4, 16, 512, 65_536, CHUNK]).min(data.len() - at);
    match input.below(8) {
        0 => data.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << input.below(8)),
        1 => data[at..at + len].fill(0),
        2 => data.truncate(at),
        3 => drop(data.drain(at..at + len)),
        4 => {
            // A block that was written to the wrong position.
            let from = (CHUNK * input.below(3)).min(other.len());
            let len = len.min(other.len() - from);
            data[at..at + len].copy_from_slice(&other[from..from + len]);
        }
        5 => {
            let to = (CHUNK * input.below(3)).min(data.len());
            let len = len.min(at.abs_diff(to)).min(data.len() - to);
            (0..len).for_each(|n| data.swap(at + n, to + n));
        }
        6 => {
            let copy = data[at..at + len].to_vec();
            drop(data.splice(at..at, copy));
        }
        _ => *data = other,
    }
}

/// Reads all bytes from `from` on, until the end or an error. Also returns whether the content
/// ended without an error.
fn read(store: &FileSnapshotStore, meta: &SnapshotMeta, from: usize) -> (Vec<u8>, bool) {
    let mut bytes = Vec::new();
    let Ok(mut reader) = block_on(store.open(meta, from as u64)) else { return (bytes, false) };
    let is_complete = block_on(reader.read_to_end(&mut bytes)).is_ok();
    (bytes, is_complete)
}

fn open(disk: &Disk) -> FileSnapshotStore {
    block_on(FileSnapshotStore::open(disk.files())).expect("a directory can be opened")
}

fn random_log_id(input: &mut Input<'_>) -> LogId {
    LogId { term: 1 + input.below(2) as u64, index: 2 + input.below(3) as u64 }
}

fn meta(log_id: LogId, len: usize) -> SnapshotMeta {
    SnapshotMeta { log_id, system: Bytes::from_static(b"system"), size_bytes: len as u64 }
}

/// Returns bytes that identify their snapshot and their position.
fn pattern(at: LogId, from: usize, len: usize) -> Vec<u8> {
    let seed = (at.term * 31 + at.index * 7) as usize;
    (from..from + len).map(|n| (n / 251 + n * 3 + seed) as u8).collect()
}

/// Sends snapshots to a running node, some of them invalid.
fn install(input: &mut Input<'_>) {
    let sim = Sim::new(1);
    let disk = Disk::default();
    let log = MemoryLogStore::new();
    let (transport, state) = (Arc::new(ReceiveOnlyTransport::default()), State::default());
    let raft = start(&sim, &disk, log.clone(), &transport, &state);
    let mut bodies: BTreeMap<u64, Vec<Vec<u8>>> = BTreeMap::new();
    for _ in 0..1 + input.below(3) {
        let inbox = lock(&transport.inbox)
            .clone()
            .expect("a node attaches to the transport when it starts");
        let cluster = inbox.local().cluster.to_bytes();
        let streams = (0..1 + input.below(2)).map(|_| stream(cluster, input));
        let streams: Vec<(u64, Stream, InterruptedBody)> = streams.collect();
        // The node starts at index 1 and never installs a snapshot at that index.
        for (index, _, body) in streams.iter().filter(|(index, ..)| *index > 1) {
            bodies.entry(*index).or_default().push(body.content[NO_SESSIONS..].to_vec());
        }
        let receiving = streams.into_iter().map(|(_, stream, body)| {
            let inbox = Arc::clone(&inbox);
            async move {
                let content = body.content.clone();
                let first = inbox.receive_stream(stream.head(None), Box::pin(body)).await;
                if let Err(StreamRejected::Partial(part)) = first {
                    // An earlier stream was interrupted. It may have had another content.
                    let at = usize::try_from(part.bytes).expect("a part of the content");
                    let is_same = Sha256::digest(&content[..at]) == part.digest;
                    let at = if is_same { at } else { 0 };
                    let rest = InterruptedBody { content, at, step: 99_000, breaks: None };
                    let _ =
                        inbox.receive_stream(stream.head(Some(at as u64)), Box::pin(rest)).await;
                }
            }
        });
        let receiving = futures::future::join_all(receiving.collect::<Vec<_>>());
        let received = sim.run_until(Duration::from_secs(60), receiving);
        received.unwrap_or_else(|error| panic!("a stream does not end: {error}"));
        sim.run_for(Duration::from_millis(100));
        check(&raft, &state, &bodies);
    }
    // The process crashes and restarts.
    let before = lock(&state.0).clone();
    sim.kill(1);
    drop(raft);
    let after = State::default();
    let raft = start(&sim, &disk, log.crash(0), &transport, &after);
    sim.run_for(Duration::from_millis(100));
    check(&raft, &after, &bodies);
    assert_eq!(*lock(&after.0), before, "the installed state survives a restart");
}

fn check(raft: &Raft, state: &State, bodies: &BTreeMap<u64, Vec<Vec<u8>>>) {
    let status = raft.status();
    assert_eq!(status.stop_reason, None);
    let content = lock(&state.0).clone();
    let whole = match bodies.get(&status.applied) {
        Some(bodies) => bodies.contains(&content),
        None => content.is_empty() && status.applied <= 1,
    };
    assert!(
        whole,
        "the state at {} is not that of a snapshot: {} bytes",
        status.applied,
        content.len()
    );
}

fn start(
    sim: &Sim,
    disk: &Disk,
    log: MemoryLogStore,
    transport: &Arc<ReceiveOnlyTransport>,
    state: &State,
) -> Raft {
    let process = sim.process(1);
    let (files, transport, state) = (disk.files(), Arc::clone(transport), state.clone());
    let starting = async move {
        let mut config = Config::default();
        config.id = Some(1.into());
        config.address = "a1".to_owned();
        config.snapshot_after_entries = 0;
        // The node never campaigns: the test acts as its leader.
        config.election_timeout = Duration::from_secs(3_000);
        config.seed = Some(1);
        let parts = Parts {
            config,
            group: GroupId(0),
            runtime: process,
            transport,
            log: Box::new(log),
            snapshots: Arc::new(FileSnapshotStore::open(files).await.expect("a store opens")),
            state_machine: Box::new(state),
        };
        let raft = Raft::start(parts).await.expect("a node starts on its own state");
        // After a restart, the node is already in a cluster.
        let _ = raft.bootstrap(members(), "test").await;
        raft
    };
    let started = sim.run_until(Duration::from_secs(60), starting);
    started.unwrap_or_else(|error| panic!("the node does not start: {error}"))
}

fn members() -> Vec<Member> {
    (1..=3).map(|n| Member::voter(n.into(), format!("a{n}")).with_name(format!("n{n}"))).collect()
}

/// Returns a stream as a leader sends it, possibly with invalid parts.
fn stream(cluster: [u8; 16], input: &mut Input<'_>) -> (u64, Stream, InterruptedBody) {
    let index = input.pick(&[2, 3, 4, 5, 1]);
    let state = pattern(LogId { term: 1, index }, input.below(4), input.pick(&SIZES));
    let content = [&[0; NO_SESSIONS][..], &state].concat();
    let size = match input.below(8) {
        6 => content.len() as u64 + 1,
        7 => (content.len() as u64).saturating_sub(1),
        _ => content.len() as u64,
    };
    let system = fuzzing::encode_membership(&fuzzing::first_membership(members()));
    let term = 5 + u64::from(input.rarely(4));
    let snapshot = wire::Snapshot { term: 1, index, size, system: system.to_vec(), from: None };
    let stream = Stream { cluster, sender: 2 + u64::from(input.flag()), term, snapshot };
    let breaks = input.rarely(4).then(|| input.number() as usize % (content.len() + 1));
    let step = 1 + input.pick(&[0, 99, 65_535, 100_000]);
    (index, stream, InterruptedBody { content, at: 0, step, breaks })
}

/// A snapshot that a leader sends.
struct Stream {
    cluster: [u8; 16],
    sender: u64,
    term: u64,
    snapshot: wire::Snapshot,
}

impl Stream {
    /// Returns the message before the content, which begins at byte `from`, or at the beginning.
    fn head(&self, from: Option<u64>) -> Message {
        let raft = wire::Raft {
            kind: wire::SNAPSHOT,
            term: self.term,
            snapshot: Some(wire::Snapshot { from, ..self.snapshot.clone() }),
            ..wire::Raft::default()
        };
        let mut envelope = wire::Envelope::raft(self.sender, 1, raft);
        envelope.cluster = self.cluster;
        Message::decode(envelope.encode().into()).expect("the head is valid")
    }
}

/// A body that arrives in pieces and may fail before its end.
struct InterruptedBody {
    content: Vec<u8>,
    at: usize,
    step: usize,
    breaks: Option<usize>,
}

impl AsyncRead for InterruptedBody {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let end = self.breaks.unwrap_or(usize::MAX).min(self.content.len());
        let len = into.len().min(self.step).min(end - self.at);
        if len == 0 && self.breaks.is_some() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        let at = self.at;
        into[..len].copy_from_slice(&self.content[at..at + len]);
        self.at += len;
        Poll::Ready(Ok(len))
    }
}

fn seeds() -> Vec<Vec<u8>> {
    crate::corpus::choices(&[], 48, 60)
}

const SIZES: [usize; 6] = [0, 1, 100, 65_536, 65_537, 140_000];
/// The length of the zeros at the beginning of a snapshot without sessions.
const NO_SESSIONS: usize = 8;
/// The size of a chunk in its file.
const CHUNK: usize = 65_540;
const MAX_STEPS: usize = 12;
const MAX_MEMORY: usize = 24 << 20;
