//! The state machine of a typed state, on an executor with one thread.

mod captures;
mod values;

use std::io::{Read as _, Write};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use futures::channel::oneshot;
use futures::io::{AllowStdIo, Cursor};
use serde::{Deserialize, Serialize, Serializer};

use super::machine::machine_that_clones;
use super::{Input, State, machine};
use crate::common::id::LogId;
use crate::runtime::{BoxFuture, Runtime, Smol, Timer};
use crate::state::machine::{BoxError, Command, Decoder, StateMachine};
use crate::storage::SnapshotMeta;

/// Channels between the encoder and the test. The encoder reports that it has begun, and waits
/// until the test releases it, or for 30 seconds.
static ENCODER: Mutex<Option<(oneshot::Sender<()>, mpsc::Receiver<()>)>> = Mutex::new(None);

#[derive(Clone, Deserialize)]
struct Slow(#[expect(dead_code, reason = "only its encoding matters")] u64);

impl Serialize for Slow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let channels = ENCODER.lock().ok().and_then(|mut channels| channels.take());
        let (begun, released) =
            channels.ok_or_else(|| serde::ser::Error::custom("encoded twice"))?;
        let _ = begun.send(());
        released.recv_timeout(Duration::from_secs(300)).map_err(serde::ser::Error::custom)?;
        serializer.serialize_u64(7)
    }
}

impl State for Slow {
    type Command = ();
    type Response = ();
    fn apply(&mut self, _: LogId, (): ()) {}
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct Numbers(Vec<u64>);

impl State for Numbers {
    type Command = ();
    type Response = ();
    fn apply(&mut self, _: LogId, (): ()) {}
}

fn attached<S: State>(state: S) -> (Box<dyn StateMachine>, super::Shared<S>) {
    let (mut machine, shared) = machine(state);
    machine.attach(Arc::new(Smol::new()) as Arc<dyn Runtime>);
    (machine, shared)
}

fn snapshot_bytes(machine: &mut dyn StateMachine) -> Result<Vec<u8>, BoxError> {
    let mut bytes = Vec::new();
    smol::block_on(async { machine.snapshot().await?.write_to(&mut bytes).await })?;
    Ok(bytes)
}

#[test]
fn slow_encoding_does_not_block_the_executor() {
    let (begun, begins) = oneshot::channel();
    let (release, released) = mpsc::channel();
    *ENCODER.lock().unwrap() = Some((begun, released));
    let (mut machine, state) = machine_that_clones(Slow(7));
    machine.attach(Arc::new(Smol::new()));
    state.progress().needs_old_formats.store(false, Ordering::Relaxed);
    let bytes = smol::block_on(async {
        let mut bytes = AllowStdIo::new(Vec::new());
        let written = machine.snapshot().await.unwrap().write_to(&mut bytes);
        let release_encoder = async {
            begins.await.unwrap();
            release.send(()).unwrap();
        };
        futures::future::join(written, release_encoder).await.0.unwrap();
        bytes.into_inner()
    });
    assert_eq!(Slow::decode::<u64>(Input::Bytes(&bytes)).unwrap(), 7);
}

/// Channels between `Clone` and the test, like those of the encoder.
static CLONER: Mutex<Option<(oneshot::Sender<()>, mpsc::Receiver<()>)>> = Mutex::new(None);

#[derive(Deserialize, Serialize)]
struct SlowClone(u64);

impl Clone for SlowClone {
    fn clone(&self) -> Self {
        let (begun, released) = crate::common::lock::lock(&CLONER).take().expect("one clone");
        begun.send(()).expect("the test waits");
        released.recv_timeout(Duration::from_secs(300)).expect("the executor continues");
        Self(self.0)
    }
}

impl State for SlowClone {
    type Command = ();
    type Response = ();
    fn apply(&mut self, _: LogId, (): ()) {}
}

/// Commands wait for the clone, and the only thread for blocking work may be waiting for a command.
#[cfg(feature = "runtime-tokio")]
#[test]
fn slow_clone_blocks_neither_the_executor_nor_readers_and_needs_no_blocking_thread() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let executor = builder.max_blocking_threads(1).build().unwrap();
    let ((begun, begins), (release, released)) = (oneshot::channel(), mpsc::channel());
    *CLONER.lock().unwrap() = Some((begun, released));
    let (mut machine, state) = machine(SlowClone(7));
    machine.attach(Arc::new(crate::runtime::Tokio::new(executor.handle().clone())));
    let (end, ended) = mpsc::channel::<()>();
    let caller = executor.spawn_blocking(move || ended.recv_timeout(Duration::from_secs(300)));
    let read_and_release = async {
        begins.await.unwrap();
        assert_eq!(state.read(|state| state.0), 7);
        release.send(()).unwrap();
    };
    executor.block_on(futures::future::join(machine.snapshot(), read_and_release)).0.unwrap();
    end.send(()).expect("the blocking thread is still occupied");
    executor.block_on(caller).unwrap().unwrap();
}

#[test]
fn large_state_is_the_same_after_a_restore() {
    let numbers = Numbers((0..500_000).collect());
    let (mut machine, _) = attached(numbers.clone());
    let (mut other, restored) = attached(Numbers::default());
    smol::block_on(async {
        let mut bytes = AllowStdIo::new(Vec::new());
        machine.snapshot().await.unwrap().write_to(&mut bytes).await.unwrap();
        let bytes = bytes.into_inner();
        assert!(bytes.len() > 3_000_000);
        let (meta, half) = (SnapshotMeta::default(), bytes[..bytes.len() / 2].to_vec());
        other.restore(&meta, Box::pin(Cursor::new(half))).await.unwrap_err();
        assert_eq!(restored.read(Clone::clone), Numbers::default());
        other.restore(&meta, Box::pin(Cursor::new(bytes))).await.unwrap();
    });
    assert!(restored.read(|restored| *restored == numbers));
}

#[test]
fn large_snapshot_that_cannot_be_decoded_names_the_field_at_the_next_attempt() {
    let check = |decoder: &dyn Decoder, state: (&str, i64)| {
        let mut bytes = Vec::new();
        Texts::encode(&state, &mut bytes).unwrap();
        smol::block_on(decoder.check_snapshot(Box::pin(Cursor::new(bytes))))
    };
    #[derive(Clone, Deserialize, Serialize)]
    struct Texts(String, u8);
    impl State for Texts {
        type Command = ();
        type Response = ();
        fn apply(&mut self, _: LogId, (): ()) {}
    }

    let decoder = machine(Texts(String::new(), 0)).0.decoder().unwrap();
    let long = "x".repeat(17 << 20);
    check(&*decoder, (&long, 1)).unwrap();
    let errors = [(); 2].map(|()| check(&*decoder, (&long, -1)).unwrap_err().to_string());
    assert!(!errors[0].contains("[1]: ") && errors[1].contains("[1]: invalid value"), "{errors:?}");
}

#[test]
fn encoding_ends_when_the_sink_fails() {
    let (mut machine, _) = attached(Numbers((0..500_000).collect()));
    smol::block_on(async {
        let mut buffer = [0; 100_000];
        let mut full = Cursor::new(&mut buffer[..]);
        let written = machine.snapshot().await.unwrap().write_to(&mut full).await;
        assert!(written.is_err());
    });
}

/// A runtime on whose clock a millisecond passes before each look.
#[derive(Debug)]
struct SlowClock(Instant, AtomicU64);

impl Runtime for SlowClock {
    fn spawn(&self, task: BoxFuture<'static>) {
        Smol::new().spawn(task);
    }

    fn now(&self) -> Instant {
        self.0 + Duration::from_millis(self.1.fetch_add(1, Ordering::Relaxed))
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        Smol::new().timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        Smol::new().spawn_blocking(work)
    }
}

#[test]
fn slow_commands_give_readers_their_turn() {
    let (mut machine, state) = machine(Numbers::default());
    machine.attach(Arc::new(SlowClock(Smol::new().now(), AtomicU64::new(0))));
    let command = Command { log_id: LogId::default(), data: b"null".as_slice().into() };
    let mut apply = machine.apply(vec![command; 100]);
    let mut turns = 0;
    while apply.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
        // The state is locked only while a command is applied.
        state.read(|_| turns += 1);
    }
    assert!(turns > 50, "{turns}");
}

/// The number of values of [`Counted`] that were encoded.
static ENCODED: AtomicU64 = AtomicU64::new(0);

/// Counts its commands.
#[derive(Clone, Deserialize, Serialize)]
struct Counted(u64);

impl State for Counted {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: LogId, (): ()) {
        self.0 += 1;
    }

    fn encode<T: Serialize>(_: &T, _: impl Write) -> Result<(), BoxError> {
        ENCODED.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

#[test]
fn responses_without_a_receiver_are_not_encoded() {
    let (mut machine, state) = machine(Counted(0));
    // The state machine has encoded a value to find out that the state has its own format.
    ENCODED.store(0, Ordering::Relaxed);
    let commands = vec![Command { log_id: LogId::default(), data: "null".into() }; 2];
    smol::block_on(machine.apply_without_responses(commands.clone())).unwrap();
    assert_eq!((state.read(|state| state.0), ENCODED.load(Ordering::Relaxed)), (2, 0));
    smol::block_on(machine.apply(commands)).unwrap();
    assert_eq!((state.read(|state| state.0), ENCODED.load(Ordering::Relaxed)), (4, 2));
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
struct Tagged(String);

/// Commands, responses and snapshots begin with this byte.
const TAG: u8 = 7;

impl State for Tagged {
    type Command = String;
    type Response = usize;

    fn apply(&mut self, _: LogId, text: String) -> usize {
        self.0.push_str(&text);
        self.0.len()
    }

    fn encode<T: Serialize>(value: &T, mut to: impl Write) -> Result<(), BoxError> {
        to.write_all(&[TAG])?;
        Ok(serde_json::to_writer(to, value)?)
    }

    fn decode<T: serde::de::DeserializeOwned>(mut from: Input<'_>) -> Result<T, BoxError> {
        let mut tag = [0];
        from.read_exact(&mut tag)?;
        if tag != [TAG] {
            return Err("unknown format".into());
        }
        Ok(serde_json::from_reader(from)?)
    }
}

#[test]
fn state_can_select_its_format() {
    let (mut machine, _) = attached(Tagged::default());
    let (mut other, restored) = attached(Tagged::default());
    let command = |data: &[u8]| Command { log_id: LogId::default(), data: data.to_vec().into() };
    smol::block_on(async {
        let responses = machine.apply(vec![command(b"\x07\"four\"")]).await.unwrap();
        assert_eq!(responses, [&b"\x074"[..]]);
        let mut bytes = AllowStdIo::new(Vec::new());
        machine.snapshot().await.unwrap().write_to(&mut bytes).await.unwrap();
        let bytes = bytes.into_inner();
        assert_eq!(bytes[0], TAG);
        other.restore(&SnapshotMeta::default(), Box::pin(Cursor::new(bytes))).await.unwrap();
        assert_eq!(restored.read(|state| state.0.clone()), "four");
        machine.apply(vec![command(b"\"four\"")]).await.unwrap_err();
    });
}

#[derive(Clone, Default, Deserialize, Serialize)]
struct Floats(Vec<f64>);

impl State for Floats {
    type Command = ();
    type Response = ();
    fn apply(&mut self, _: LogId, (): ()) {}
}

/// Otherwise a server that receives a snapshot has a different state than the others.
#[test]
fn floats_survive_a_restore() {
    let mut rng = fastrand::Rng::with_seed(1);
    let floats: Vec<f64> = (0..10_000).map(|_| rng.f64() * 1e6).collect();
    let (mut machine, _) = attached(Floats(floats.clone()));
    let (mut other, restored) = attached(Floats::default());
    smol::block_on(async {
        let mut bytes = AllowStdIo::new(Vec::new());
        machine.snapshot().await.unwrap().write_to(&mut bytes).await.unwrap();
        let bytes = Cursor::new(bytes.into_inner());
        other.restore(&SnapshotMeta::default(), Box::pin(bytes)).await.unwrap();
    });
    assert!(restored.read(|restored| restored.0 == floats));
}

#[test]
fn checked_state_is_kept_until_the_next_command() {
    let (mut machine, state) = attached(Numbers::default());
    smol::block_on(async {
        machine.check(Box::pin(Cursor::new(b"[7]"))).await.unwrap();
        assert_eq!(state.read(Numbers::clone), Numbers::default());
        assert!(machine.restore_checked(&SnapshotMeta::default()).await.unwrap());
        assert_eq!(state.read(Numbers::clone), Numbers(vec![7]));
        assert!(!machine.restore_checked(&SnapshotMeta::default()).await.unwrap());
        machine.check(Box::pin(Cursor::new(b"[8]"))).await.unwrap();
        let command = Command { log_id: LogId::default(), data: "null".into() };
        machine.apply(vec![command]).await.unwrap();
        assert!(!machine.restore_checked(&SnapshotMeta::default()).await.unwrap());
        assert!(machine.check(Box::pin(Cursor::new(b"[]]"))).await.is_err());
        assert_eq!(state.read(Numbers::clone), Numbers(vec![7]));
    });
}

/// The previous release had no field `purged`.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Queue {
    purged: u64,
}

impl State for Queue {
    type Command = Self;
    type Response = ();
    fn apply(&mut self, _: LogId, _: Self) {}
}

#[test]
fn errors_of_stored_values_name_type_and_remedy() {
    let (mut machine, _) = attached(Queue::default());
    let old = || Box::pin(Cursor::new(b"{}"));
    let command = Command { log_id: LogId::default(), data: "{}".into() };
    let expected = "cannot be decoded as kontiki::typed::tests::Queue: missing field `purged`";
    smol::block_on(async {
        for error in [
            machine.restore(&SnapshotMeta::default(), old()).await.unwrap_err(),
            machine.check(old()).await.unwrap_err(),
            machine.apply(vec![command]).await.unwrap_err(),
        ] {
            let text = error.to_string();
            assert!(text.contains(expected) && text.contains("`#[serde(default)]`"), "{text}");
        }
    });
    // The program itself has encoded a new command.
    let text = machine.decoder().unwrap().check_command(b"{}").unwrap_err().to_string();
    assert!(text.contains(expected) && !text.contains("has changed"), "{text}");
}
