//! Captures a state for a snapshot, while commands wait.
//!
//! There are two ways. A clone is encoded later, which suits a persistent map. But the clone of an
//! ordinary map allocates each element again, and takes longer than encoding the map into memory.
//! And a clone that shares mutable data would receive later commands, which a restart then applies
//! a second time.
//!
//! So a small state is always encoded. Its clone is only a *trial*: it is timed, and the next
//! capture checks whether commands have changed it. These results select the way for a large state.

use std::hash::{DefaultHasher, Hasher as _};
use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::State;
use super::format::{Depth, Stored};
use crate::runtime::Runtime;
use crate::state::machine::BoxError;

/// A state as it was at one position.
pub(super) enum Captured<S> {
    /// A clone, and the time that it has taken.
    Cloned(S, Duration),
    Encoded(Vec<Vec<u8>>),
}

/// Captures the states of one server, and learns which way suits their type.
pub(super) struct Captures<S> {
    /// The clock. Without it, nothing takes time.
    runtime: Option<Arc<dyn Runtime>>,
    always_clones: bool,
    /// The number of commands and callbacks that have begun to change the state.
    changes: AtomicU64,
    findings: Mutex<Findings<S>>,
}

struct Findings<S> {
    /// The size of the last encoding.
    bytes: usize,
    timing: Timing,
    shares_data: bool,
    trial: Option<Trial<S>>,
}

/// The durations of both ways, for a state of the same size.
#[derive(Clone, Copy, Default)]
struct Timing {
    bytes: usize,
    clone: Duration,
    encode: Duration,
}

/// A clone, and what its encoding was before further commands.
struct Trial<S> {
    clone: S,
    bytes: usize,
    hash: u64,
    /// The number of changes before the clone.
    earlier_changes: u64,
}

impl<S: State> Captures<S> {
    pub(super) fn new(runtime: Option<Arc<dyn Runtime>>, always_clones: bool) -> Self {
        let findings =
            Findings { bytes: 0, timing: Timing::default(), shares_data: false, trial: None };
        Self { runtime, always_clones, changes: AtomicU64::new(0), findings: Mutex::new(findings) }
    }

    /// Call this before commands or callbacks change the state.
    pub(super) fn will_change(&self, count: usize) {
        self.changes.fetch_add(count as u64, Ordering::SeqCst);
    }

    /// Captures `state`, which no command changes during this call.
    pub(super) fn capture(&self, state: &S) -> Result<Captured<S>, BoxError> {
        if self.always_clones {
            return Ok(Captured::Cloned(state.clone(), Duration::ZERO));
        }

        // Check the trial now, so that its memory is free for the capture. A large persistent map
        // would lose its short pause, and its trial takes little memory, so `write` checks that.
        let mut findings = self.findings.lock();
        let is_persistent = findings.timing.is_persistent();
        let trial = findings.trial.take_if(|trial| {
            trial.bytes <= SMALL_BYTES || (!is_persistent && self.changes_during(trial) > 0)
        });
        if trial.is_some_and(|trial| trial.has_changed()) {
            findings.shares_data = true;
        }

        let must_encode = findings.shares_data || findings.timing.is_encoding_quicker();
        if must_encode || findings.bytes <= SMALL_BYTES {
            let max_bytes = if must_encode { usize::MAX } else { SMALL_BYTES };
            if let Some(chunks) = self.encode(state, max_bytes, &mut findings)? {
                return Ok(Captured::Encoded(chunks));
            }
        }

        let (clone, time) = self.timed(|| state.clone());
        Ok(Captured::Cloned(clone, time))
    }

    /// Begins a trial with a state that has replaced the previous one. `bytes` is the size of its
    /// snapshot.
    ///
    /// A server that starts with a large state would otherwise know nothing at its first snapshot.
    pub(super) fn restored(&self, state: &S, bytes: usize) {
        let mut findings = self.findings.lock();
        findings.bytes = bytes;
        findings.trial = None;

        let is_decided = findings.shares_data || findings.timing.is_encoding_quicker();
        if !self.always_clones && !is_decided {
            self.begin_trial(state, &mut findings);
        }
    }

    /// Writes a captured state with [`State::encode`].
    pub(super) fn write(&self, captured: Captured<S>, to: &mut dyn Write) -> Result<(), BoxError> {
        let (state, clone_time) = match captured {
            Captured::Cloned(state, time) => (state, time),
            Captured::Encoded(chunks) => {
                for chunk in chunks {
                    to.write_all(&chunk)?;
                }
                return Ok(());
            }
        };

        // The time of the disk does not count, because an encoding into memory has none.
        let mut bytes = 0;
        let mut waited = Duration::ZERO;
        let write = |chunk: &[u8]| {
            let (written, time) = self.timed(|| to.write_all(chunk));
            bytes += chunk.len();
            waited += time;
            written
        };
        let (written, total) = self.timed(|| encode_in_chunks(&state, write));

        // An early test stops writing a large state, so its size is then only a minimum.
        let mut findings = self.findings.lock();
        findings.bytes = findings.bytes.max(bytes);
        written?;
        findings.bytes = bytes;
        findings.timing = Timing { bytes, clone: clone_time, encode: total.saturating_sub(waited) };
        drop(findings);

        self.verify_written_clone()
    }

    /// Lets `write` encode a captured state in another format than the default.
    pub(super) fn write_with(
        &self,
        captured: Captured<S>,
        write: impl FnOnce(&S) -> Result<(), BoxError>,
    ) -> Result<(), BoxError> {
        let chunks = match captured {
            Captured::Cloned(state, _) => {
                write(&state)?;
                return self.verify_written_clone();
            }
            Captured::Encoded(chunks) => chunks,
        };

        let bytes = chunks.concat();
        drop(chunks);
        let mut state: S = Stored::parse(&bytes, Depth::State)?.decode()?.value;
        drop(bytes);

        // Without its derived data, the copy might not encode all that the original does.
        state.restored();
        write(&state)
    }

    /// Returns whether the state is large, and commands wait less for its clone than its encoding.
    pub(super) fn prefers_clone(&self) -> bool {
        let findings = self.findings.lock();
        let must_encode = findings.shares_data || findings.timing.is_encoding_quicker();
        self.always_clones || (findings.bytes > SMALL_BYTES && !must_encode)
    }

    /// Returns an error if commands may have changed a clone before it was written completely.
    pub(super) fn verify_written_clone(&self) -> Result<(), BoxError> {
        // The lock stays free during the check, because the next capture must not wait for it.
        let trial = self.findings.lock().trial.take();
        let changes = trial.as_ref().map_or(0, |trial| self.changes_during(trial));
        let has_changed = changes > 0 && trial.as_ref().is_some_and(Trial::has_changed);

        let mut findings = self.findings.lock();
        findings.shares_data |= has_changed;
        if findings.shares_data {
            return Err(SHARES_DATA.into());
        }

        // The first commands may not have reached the shared data, so the trial continues.
        if changes < CONCLUSIVE_CHANGES && findings.trial.is_none() {
            findings.trial = trial;
        }
        Ok(())
    }

    fn changes_during(&self, trial: &Trial<S>) -> u64 {
        self.changes.load(Ordering::SeqCst) - trial.earlier_changes
    }

    /// Encodes the state into memory. Returns `None` if it has more than `max_bytes`.
    fn encode(
        &self,
        state: &S,
        max_bytes: usize,
        findings: &mut Findings<S>,
    ) -> Result<Option<Vec<Vec<u8>>>, BoxError> {
        let mut chunks = Vec::new();
        let mut bytes = 0;
        let encoded = encode_in_chunks(state, |chunk| {
            bytes += chunk.len();
            if bytes > max_bytes {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            chunks.push(chunk.to_vec());
            Ok(())
        });

        findings.bytes = bytes;
        if bytes > max_bytes {
            return Ok(None);
        }
        encoded?;

        if !findings.shares_data && (bytes <= SMALL_BYTES || findings.timing.is_outdated(bytes)) {
            self.begin_trial(state, findings);
        }
        Ok(Some(chunks))
    }

    /// Times both ways. Keeps the clone, unless a large state will be encoded in any case.
    fn begin_trial(&self, state: &S, findings: &mut Findings<S>) {
        let (clone, clone_time) = self.timed(|| state.clone());
        let bytes = findings.bytes;
        let encode_time = self.estimate_encoding(&clone, bytes);
        findings.timing = Timing { bytes, clone: clone_time, encode: encode_time };

        if bytes <= SMALL_BYTES || !findings.timing.is_encoding_quicker() {
            let earlier_changes = self.changes.load(Ordering::SeqCst);
            findings.trial = hash(&clone, usize::MAX).map(|(hash, bytes)| Trial {
                clone,
                bytes,
                hash,
                earlier_changes,
            });
        }
    }

    /// Returns how long it takes to encode a state of about `bytes`. Commands wait meanwhile, so
    /// only its beginning is timed.
    fn estimate_encoding(&self, state: &S, bytes: usize) -> Duration {
        let mut timed_bytes = 0;
        let count = |chunk: &[u8]| {
            timed_bytes += chunk.len();
            if timed_bytes > MAX_TIMED_BYTES {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            Ok(())
        };
        let (_, time) = self.timed(|| encode_in_chunks(state, count));
        time.mul_f64(bytes.max(timed_bytes) as f64 / timed_bytes.max(1) as f64)
    }

    fn timed<T>(&self, work: impl FnOnce() -> T) -> (T, Duration) {
        let Some(runtime) = &self.runtime else { return (work(), Duration::ZERO) };
        let began = runtime.now();
        let result = work();
        (result, runtime.now().saturating_duration_since(began))
    }
}

impl Timing {
    fn is_encoding_quicker(self) -> bool {
        self.clone >= MIN_CLONE_TIME && self.encode < self.clone
    }

    /// Returns whether the clone has copied hardly anything.
    fn is_persistent(self) -> bool {
        self.clone * PERSISTENT_FACTOR <= self.encode
    }

    /// Returns whether to time the clone again, now that the state has grown to `bytes`. The new
    /// data may be in a persistent map. If it is not, the clone must still be short.
    fn is_outdated(self, bytes: usize) -> bool {
        let growth = u32::try_from(bytes / self.bytes.max(1)).unwrap_or(u32::MAX);
        growth >= 2 && self.clone.saturating_mul(growth) <= MAX_TRIAL_TIME
    }
}

impl<S: State> Trial<S> {
    fn has_changed(&self) -> bool {
        hash(&self.clone, self.bytes) != Some((self.hash, self.bytes))
    }
}

/// Returns the hash and the length of a state's encoding, or `None` if that fails, or has more than
/// `max_bytes`.
fn hash<S: State>(state: &S, max_bytes: usize) -> Option<(u64, usize)> {
    let mut hasher = DefaultHasher::new();
    let mut remaining = max_bytes;
    let hashed = encode_in_chunks(state, |chunk| {
        remaining = remaining.checked_sub(chunk.len()).ok_or(io::ErrorKind::FileTooLarge)?;
        hasher.write(chunk);
        Ok(())
    });
    hashed.ok().map(|()| (hasher.finish(), max_bytes - remaining))
}

fn encode_in_chunks<S: State>(
    state: &S,
    mut write: impl FnMut(&[u8]) -> io::Result<()>,
) -> Result<(), BoxError> {
    // One type of writer for all callers, so that the encoder of the state is compiled once.
    let mut to = BufWriter::new(ChunkWriter(&mut write));
    S::encode(state, &mut to)?;
    Ok(to.flush()?)
}

struct ChunkWriter<'a>(&'a mut dyn FnMut(&[u8]) -> io::Result<()>);

impl Write for ChunkWriter<'_> {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        (self.0)(chunk).map(|()| chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The size up to which a state is always encoded. That takes about a millisecond.
const SMALL_BYTES: usize = 1 << 20;
/// The part of a large state whose encoding a trial times.
const MAX_TIMED_BYTES: usize = 8 << 20;
/// The time below which a clone counts as quick, because the measurement says little.
const MIN_CLONE_TIME: Duration = Duration::from_micros(500);
/// The longest expected time for which commands wait for the trial of a large state.
const MAX_TRIAL_TIME: Duration = Duration::from_millis(50);
/// The number of changes after which the unchanged clone of a large state counts as independent.
const CONCLUSIVE_CHANGES: u64 = 4_096;
/// How many times as quick as its encoding the clone of a persistent map is at least.
const PERSISTENT_FACTOR: u32 = 20;

const SHARES_DATA: &str = "its `Clone` shares mutable data with the original, so the next attempt \
    encodes the state while commands wait";
