//! Injects a power loss, the end of the process or an I/O error at every file operation.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use async_trait::async_trait;
use bytes::Bytes;

use super::{SMALL, contents, entry, in_sim};
use crate::common::id::{ClusterId, GroupId, LogId};
use crate::runtime::sim::{Sim, SimFiles};
use crate::runtime::{FileId, FileOp, Files, OpenMode};
use crate::storage::file::FileLogStore;
use crate::storage::{
    Base, HardState, Identity, LogStore as _, MemoryLogStore, Recovered, StorageError, WriteBatch,
};

/// The effect of a fault.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::storage) enum Fault {
    /// This operation and all later ones fail, as if the process were killed. A write may be
    /// incomplete.
    Killed,
    /// Only this operation fails.
    Once,
}

/// Files with a fault at operation number `at`.
#[derive(Debug)]
pub(in crate::storage) struct FaultyFiles {
    inner: Arc<SimFiles>,
    at: u64,
    fault: Fault,
    pub(in crate::storage) done: AtomicU64,
}

impl FaultyFiles {
    pub(in crate::storage) fn new(inner: Arc<SimFiles>, at: u64, fault: Fault) -> Arc<Self> {
        Arc::new(Self { inner, at, fault, done: AtomicU64::new(0) })
    }

    /// Counts one operation and returns whether it fails.
    fn fails(&self) -> bool {
        let number = self.done.fetch_add(1, Ordering::Relaxed);
        number == self.at || number > self.at && self.fault == Fault::Killed
    }

    fn check(&self) -> io::Result<()> {
        if self.fails() { Err(injected_fault()) } else { Ok(()) }
    }

    async fn fail(&self, op: FileOp) -> io::Result<()> {
        match op {
            FileOp::Write { file, at, parts }
                if self.done.load(Ordering::Relaxed) == self.at + 1 =>
            {
                let bytes = Bytes::from(parts.concat());
                let half = bytes.slice(..bytes.len() / 2);
                self.inner.run(vec![FileOp::Write { file, at, parts: vec![half] }]).await?;
            }
            FileOp::SyncData { .. } if self.fault == Fault::Once => {
                self.inner.fail_next_sync();
                self.inner.run(vec![op]).await?;
            }
            _ => {}
        }
        Err(injected_fault())
    }
}

fn injected_fault() -> io::Error {
    io::Error::other("injected")
}

#[async_trait]
impl Files for FaultyFiles {
    async fn lock(&self) -> io::Result<()> {
        self.inner.lock().await
    }

    async fn list(&self) -> io::Result<Vec<(String, u64)>> {
        self.check()?;
        self.inner.list().await
    }

    async fn open(&self, name: &str, mode: OpenMode) -> io::Result<FileId> {
        self.check()?;
        self.inner.open(name, mode).await
    }

    async fn run(&self, ops: Vec<FileOp>) -> io::Result<()> {
        for op in ops {
            if self.fails() {
                return self.fail(op).await;
            }
            self.inner.run(vec![op]).await?;
        }
        Ok(())
    }

    async fn read(&self, file: FileId, at: u64, len: usize) -> io::Result<Bytes> {
        self.check()?;
        self.inner.read(file, at, len).await
    }

    fn close(&self, file: FileId) {
        self.inner.close(file);
    }

    fn random(&self) -> u64 {
        self.inner.random()
    }
}

/// Batches that together contain every kind of change, several times, and the state of the log
/// before each batch and after the last one.
pub(in crate::storage) struct Script {
    pub(in crate::storage) batches: Vec<WriteBatch>,
    pub(in crate::storage) states: Vec<String>,
}

fn base_at(term: u64, index: u64) -> Option<Base> {
    // Some memberships are larger than a sector.
    let len = if index.is_multiple_of(3) { 700 } else { 20 };
    let fill = u8::try_from(index % 251).unwrap();
    Some(Base { log_id: LogId { term, index }, system: vec![fill; len].into() })
}

pub(super) fn script(count: usize) -> Script {
    seeded_script(1, count)
}

pub(in crate::storage) fn seeded_script(seed: u64, count: usize) -> Script {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (sim, model) = (Sim::new(0), MemoryLogStore::new());
    let (mut batches, mut states, mut term) = (Vec::new(), Vec::new(), 1);
    for number in 0..=count {
        let mut copy = model.clone();
        let (log, all) = in_sim(&sim, async move { contents(&mut copy).await });
        states.push(state(&log, &all));
        let batch = next_batch(number, &mut rng, &mut term, &log);
        let (mut copy, same) = (model.clone(), batch.clone());
        in_sim(&sim, async move { copy.write(same).await.unwrap() });
        batches.push(batch);
    }
    batches.truncate(count);
    Script { batches, states }
}

fn next_batch(
    number: usize,
    rng: &mut fastrand::Rng,
    term: &mut u64,
    log: &Recovered,
) -> WriteBatch {
    let (first, last) = (log.base.log_id.index + 1, log.last.index);
    let term_of = |index| log.terms[log.terms.partition_point(|run| run.index <= index) - 1].term;
    let mut batch = WriteBatch { sync: true, ..WriteBatch::default() };
    let append = |from: u64, term: u64, rng: &mut fastrand::Rng| {
        let count = rng.u64(1..5);
        (from..from + count).map(|index| entry(term, index, rng.usize(..400))).collect()
    };
    match number % 20 {
        0 if number.is_multiple_of(60) => {
            let (cluster, node) = (ClusterId::from_random(1, number as u64), 7.into());
            batch.identity = Some(Identity { cluster, node, group: GroupId(3) });
        }
        4 | 12 | 16 if last >= first => {
            let to = rng.u64(first..=last);
            batch.compact_to = base_at(term_of(to), to);
        }
        // Replaces some entries.
        6 | 11 if last >= first => {
            *term += 1;
            batch.entries = append(rng.u64(first..=last), *term, rng);
        }
        // The entry is larger than a segment.
        8 => batch.entries = vec![entry(*term, last + 1, 5_000)],
        // A snapshot that is ahead of the log, or that conflicts with it.
        14 => {
            *term += 1;
            let to = if rng.bool() { last + 5 } else { (last - 1).max(first) };
            batch.reset_to = base_at(*term, to);
            if rng.bool() {
                batch.entries = append(to + 1, *term, rng);
            }
        }
        _ => batch.entries = append(last + 1, *term, rng),
    }
    let state = HardState::new(*term, Some(3.into()), last);
    // The hard state is written rarely, so that the test fails if a new segment does not repeat it.
    batch.hard_state = (number % 20 < 3).then_some(state);
    batch
}

pub(in crate::storage) fn state(found: &Recovered, all: &[crate::storage::Entry]) -> String {
    format!("{:?}", (Recovered { dropped_bytes: 0, ..found.clone() }, all))
}

/// Opens the log and returns its state.
pub(super) async fn read_log(files: Arc<dyn Files>) -> Result<String, StorageError> {
    let mut store = FileLogStore::open(files, SMALL).await?;
    let (found, all) = contents(&mut store).await;
    Ok(state(&found, &all))
}

/// Writes the batches from `next` on until an operation fails.
pub(super) async fn write_batches(
    files: Arc<dyn Files>,
    batches: &[WriteBatch],
    next: &AtomicUsize,
) {
    let Ok(mut store) = FileLogStore::open(files, SMALL).await else { return };
    for batch in &batches[next.load(Ordering::Relaxed)..] {
        if store.write(batch.clone()).await.is_err() {
            let again = store.write(batch.clone()).await;
            assert!(matches!(again, Err(StorageError::Poisoned)), "{again:?}");
            return;
        }
        next.fetch_add(1, Ordering::Relaxed);
    }
}

struct CrashTest {
    sim: Sim,
    script: Arc<Script>,
    /// The number of acknowledged batches.
    next: Arc<AtomicUsize>,
}

impl CrashTest {
    fn new(seed: u64, script: &Arc<Script>) -> Self {
        Self { sim: Sim::new(seed), script: Arc::clone(script), next: Arc::default() }
    }

    /// Writes batches until the fault. Returns whether the fault occurred.
    fn write_batches(&self, at: u64, fault: Fault) -> bool {
        let files = FaultyFiles::new(self.sim.process(1).files("log"), at, fault);
        let (script, next, kept) =
            (Arc::clone(&self.script), Arc::clone(&self.next), Arc::clone(&files));
        in_sim(&self.sim, async move { write_batches(kept, &script.batches, &next).await });
        files.done.load(Ordering::Relaxed) > at
    }

    fn read_log(&self) -> String {
        let files = self.sim.process(1).files("log");
        in_sim(&self.sim, async move { read_log(files).await.unwrap() })
    }

    /// Checks the recovered state, then writes the remaining batches. The state must contain all
    /// acknowledged batches, and may contain the interrupted one. It must not change when the log
    /// is opened again.
    fn check_recovery(&self, location: &str) {
        let found = self.read_log();
        let acked = self.next.load(Ordering::Relaxed);
        let states = &self.script.states;
        if found != states[acked] {
            assert_eq!(Some(&found), states.get(acked + 1), "{location}: {acked} acknowledged");
            self.next.fetch_add(1, Ordering::Relaxed);
        }
        self.sim.kill(1);
        assert_eq!(self.read_log(), found, "{location}: opened again");
        assert!(!self.write_batches(u64::MAX, Fault::Once));
        self.sim.kill(1);
        assert_eq!(
            &self.read_log(),
            states.last().unwrap(),
            "{location}: after the remaining batches"
        );
    }
}

/// P24.
#[cfg(feature = "slow-tests")]
#[test]
fn log_survives_power_loss_at_every_operation() {
    let script = Arc::new(script(100));
    for seed in 0..2 {
        for at in 0.. {
            let test = CrashTest::new(seed * 1000 + at, &script);
            let fault_occurred = test.write_batches(at, Fault::Killed);
            test.sim.kill(1);
            // Inject a second fault while the log is opened again.
            test.write_batches(at % 23, Fault::Killed);
            test.sim.kill(1);
            test.check_recovery(&format!("seed {seed}, operation {at}"));
            if !fault_occurred {
                assert!(at > 300, "{at} operations");
                break;
            }
        }
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn log_survives_process_end_then_power_loss() {
    let script = Arc::new(script(100));
    for at in 0.. {
        let test = CrashTest::new(at, &script);
        let fault_occurred = test.write_batches(at, Fault::Killed);
        test.check_recovery(&format!("operation {at}"));
        if !fault_occurred {
            break;
        }
    }
}

/// P51, P52.
#[cfg(feature = "slow-tests")]
#[test]
fn no_write_is_acknowledged_after_a_failed_operation() {
    let script = Arc::new(script(100));
    for at in 0.. {
        let test = CrashTest::new(at, &script);
        let fault_occurred = test.write_batches(at, Fault::Once);
        test.check_recovery(&format!("operation {at}"));
        if !fault_occurred {
            break;
        }
    }
}
