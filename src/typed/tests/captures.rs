//! The choice between a clone and an encoding, on a clock that only the state advances.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::common::id::LogId;
use crate::runtime::{BoxFuture, Runtime, Smol, Timer};
use crate::state::machine::BoxError;
use crate::typed::capture::{Captured, Captures};
use crate::typed::{Input, State};

const LARGE: usize = 2 << 20;

#[derive(Debug)]
struct Clock {
    start: Instant,
    elapsed_ms: Arc<AtomicU64>,
}

impl Runtime for Clock {
    fn spawn(&self, _: BoxFuture<'static>) {
        unreachable!("a capture only reads the clock");
    }

    fn now(&self) -> Instant {
        self.start + Duration::from_millis(self.elapsed_ms.load(Ordering::Relaxed))
    }

    fn timer(&self, _: Instant) -> Pin<Box<dyn Timer>> {
        unreachable!("a capture only reads the clock");
    }

    fn spawn_blocking(&self, _: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        unreachable!("a capture only reads the clock");
    }
}

/// A counter that clones share, and a text that determines the size.
#[derive(Default)]
struct Timed {
    shared: Arc<Mutex<u64>>,
    text: String,
    clone_ms: u64,
    encode_ms: u64,
    elapsed_ms: Arc<AtomicU64>,
}

impl Timed {
    fn new(bytes: usize, clone_ms: u64, encode_ms: u64) -> (Self, Captures<Self>) {
        let state = Self { text: "x".repeat(bytes), clone_ms, encode_ms, ..Self::default() };
        let clock = Clock { start: Smol::new().now(), elapsed_ms: Arc::clone(&state.elapsed_ms) };
        (state, Captures::new(Some(Arc::new(clock)), false))
    }
}

impl Clone for Timed {
    fn clone(&self) -> Self {
        self.elapsed_ms.fetch_add(self.clone_ms, Ordering::Relaxed);
        Self {
            shared: Arc::clone(&self.shared),
            text: self.text.clone(),
            elapsed_ms: Arc::clone(&self.elapsed_ms),
            ..*self
        }
    }
}

impl Serialize for Timed {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.elapsed_ms.fetch_add(self.encode_ms, Ordering::Relaxed);
        (&*self.shared, &self.text).serialize(to)
    }
}

impl<'de> Deserialize<'de> for Timed {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (shared, text) = Deserialize::deserialize(from)?;
        Ok(Self { shared: Arc::new(shared), text, ..Self::default() })
    }
}

impl State for Timed {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: LogId, (): ()) {
        *self.shared.lock().expect("no test panics") += 1;
    }
}

/// Takes a snapshot, and returns whether it was captured by a clone.
fn is_cloned(state: &Timed, captures: &Captures<Timed>) -> bool {
    let captured = captures.capture(state).unwrap();
    let is_cloned = matches!(captured, Captured::Cloned(..));
    captures.write(captured, &mut Vec::new()).unwrap();
    is_cloned
}

/// Returns the counter in a snapshot that is written after a further command.
fn saved_counter(state: &mut Timed, captures: &Captures<Timed>) -> Result<u64, BoxError> {
    let captured = captures.capture(state)?;
    captures.will_change(1);
    state.apply(LogId::default(), ());

    let mut bytes = Vec::new();
    captures.write(captured, &mut bytes)?;
    Ok(Timed::decode::<(u64, String)>(Input::Bytes(&bytes))?.0)
}

#[test]
fn large_state_is_encoded_once_its_clone_has_been_slower() {
    let (state, captures) = Timed::new(LARGE, 100, 30);
    assert!(is_cloned(&state, &captures));
    assert!(!is_cloned(&state, &captures));
}

#[test]
fn restored_state_is_timed_before_its_first_snapshot() {
    let (state, captures) = Timed::new(LARGE, 100, 30);
    captures.restored(&state, LARGE);
    assert!(!is_cloned(&state, &captures));
}

#[test]
fn commands_never_wait_for_the_encoding_of_a_large_persistent_map() {
    let (state, captures) = Timed::new(LARGE, 0, 30);
    captures.restored(&state, LARGE);

    for _ in 0..2 {
        let before = state.elapsed_ms.load(Ordering::Relaxed);
        let captured = captures.capture(&state).unwrap();
        assert_eq!(state.elapsed_ms.load(Ordering::Relaxed), before);
        captures.write(captured, &mut Vec::new()).unwrap();
    }
}

#[test]
fn state_whose_persistent_part_grows_is_cloned_again() {
    let (mut state, captures) = Timed::new(LARGE / 4, 2, 1);
    assert!(!is_cloned(&state, &captures));

    state.text = "x".repeat(LARGE);
    state.encode_ms = 50;
    assert!(!is_cloned(&state, &captures));
    assert!(is_cloned(&state, &captures));
}

#[test]
fn slow_disk_does_not_count_as_a_slow_encoding() {
    struct SlowDisk(Arc<AtomicU64>);
    impl std::io::Write for SlowDisk {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.fetch_add(1_000, Ordering::Relaxed);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    let (state, captures) = Timed::new(LARGE, 100, 30);
    let mut disk = SlowDisk(Arc::clone(&state.elapsed_ms));
    captures.write(captures.capture(&state).unwrap(), &mut disk).unwrap();
    assert!(!is_cloned(&state, &captures));
}

#[test]
fn shared_data_found_in_a_small_state_is_encoded_when_it_is_large() {
    let (mut state, captures) = Timed::new(10, 0, 30);
    assert_eq!(saved_counter(&mut state, &captures).unwrap(), 0);

    state.text = "x".repeat(LARGE);
    assert_eq!(saved_counter(&mut state, &captures).unwrap(), 1);
    assert_eq!(saved_counter(&mut state, &captures).unwrap(), 2);
}

#[test]
fn shared_data_of_a_large_restored_state_never_reaches_a_snapshot() {
    let (mut state, captures) = Timed::new(LARGE, 0, 30);
    captures.restored(&state, LARGE);
    // A node tests its state at the start, before any command.
    assert!(is_cloned(&state, &captures));

    let error = saved_counter(&mut state, &captures).unwrap_err().to_string();
    assert!(error.contains("shares mutable data"), "{error}");
    assert_eq!(saved_counter(&mut state, &captures).unwrap(), 1);
}
