//! Tests of a log store with crashes.

use std::sync::Arc;

use kontiki::storage::WriteBatch;

use super::model::{BatchGenerator, Contents, Model, entries};
use super::{LogStoreFixture, open_and_read, open_and_verify, try_open_and_read};
use crate::disk::{Disk, Image, Unsynced};
use crate::{CaseResult, PASSED, Required as _, Violation, not_applicable};

type Fixture = Arc<dyn LogStoreFixture>;

pub(super) async fn synced_batches_survive_a_crash(fixture: Fixture) -> CaseResult {
    let mut model = Model::default();
    for round in 0..10 {
        let mut store =
            open_and_verify(&*fixture, &model, &format!("after {round} crashes")).await?;
        let last = model.last().index;
        let unsynced = WriteBatch { sync: false, ..entries(round + 1, last + 1..=last + 2) };
        let synced = entries(round + 1, last + 3..=last + 5);
        for batch in [unsynced, synced] {
            model.write(&batch);
            store.write(batch).await.required("a write")?;
        }

        drop(store);
        fixture.crash().await;
    }
    open_and_verify(&*fixture, &model, "after 10 crashes").await?;
    PASSED
}

/// Checks that after a crash, the log is the result of a prefix of the written batches, which
/// includes all synced ones. `history.models[n]` is the expected log after `n` batches.
pub(super) async fn crash_leaves_whole_batches(fixture: Fixture) -> CaseResult {
    let mut generator = BatchGenerator::new(1);
    let mut model = Model::default();
    for round in 0..30 {
        let mut store = open_and_verify(&*fixture, &model, "after a crash and a restart").await?;
        generator.continue_from(model.clone());
        let mut history = History::new(model);
        for _ in 0..generator.number(25) {
            let batch = generator.batch();
            history.write(&batch);
            store.write(batch).await.required("a write")?;
        }

        drop(store);
        fixture.crash().await;
        let (store, recovered) = open_and_read(&*fixture).await?;
        drop(store);

        // Continue from the batches that have survived.
        let batches = history.match_prefix(&recovered, history.synced, history.models.len() - 1);
        let batches =
            batches.map_err(|why| Violation::new(format!("after crash {round}, {why}")))?;
        model = history.models.swap_remove(batches);
    }
    PASSED
}

/// Writes 25 random batches to a disk that records its operations. Checks that a crash before any
/// of these operations leaves a prefix of the batches, which includes all synced ones.
pub(super) async fn crash_at_any_step_keeps_synced_batches(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    for seed in 0..2 {
        let written = Written::new(&fixture, &disk, seed, 25).await?;

        // Crash before each disk operation of these writes, in several ways.
        let mut crashes = disk.crashes();
        while let Some((step, crash_point)) = crashes.next() {
            let (min_batches, max_batches) = written.surviving_batches(step);
            for (unsynced, how) in crash_variants(step) {
                disk.replace_content(crash_point.crash(unsynced));
                let recovered = try_open_and_read(&*fixture).await;
                let (_, recovered) =
                    recovered.required(&format!("opening after a crash that {how}"))?;
                if let Err(why) = written.history.match_prefix(&recovered, min_batches, max_batches)
                {
                    return Err(Violation::new(format!(
                        "after a crash before disk operation {step} that {how}, {why}"
                    )));
                }
            }
        }

        disk.replace_content(Image::default());
    }
    PASSED
}

/// Checks that a second crash, while the store recovers from the first one, loses no synced batch.
/// The first crash hits every fifth disk operation of 30 random batches.
pub(super) async fn crash_during_recovery_is_harmless(fixture: Fixture) -> CaseResult {
    let Some(disk) = fixture.disk() else { return not_applicable(NO_DISK) };
    let seed = 9;
    let batches = 30;
    let written = Written::new(&fixture, &disk, seed, batches).await?;

    let mut crashes = disk.crashes();
    while let Some((step, crash_point)) = crashes.next() {
        if step % 5 != 0 {
            continue;
        }

        // Crash once. Opening the store then runs the recovery, whose operations the disk records.
        let (min_batches, max_batches) = written.surviving_batches(step);
        disk.replace_content(crash_point.crash(Unsynced::Random(step as u64)));
        drop(open_and_read(&*fixture).await?);

        // Crash again before each of these operations.
        let mut recovery_crashes = disk.crashes();
        while let Some((recovery_step, second_crash_point)) = recovery_crashes.next() {
            for (unsynced, effect) in crash_variants(recovery_step) {
                disk.replace_content(second_crash_point.crash(unsynced));
                let (_, recovered) = open_and_read(&*fixture).await?;
                if let Err(why) = written.history.match_prefix(&recovered, min_batches, max_batches)
                {
                    return Err(Violation::new(format!(
                        "after a crash before operation {step} and another that {effect}, {why}"
                    )));
                }
            }
        }
    }
    PASSED
}

/// A log written to an empty disk, and its content after each batch.
pub(super) struct Written {
    pub(super) history: History,
    /// The number of disk operations when each batch was acknowledged.
    acknowledged: Vec<usize>,
    /// The number of batches that were guaranteed to be durable at that time.
    synced: Vec<usize>,
}

impl Written {
    pub(super) async fn new(
        fixture: &Fixture,
        disk: &Disk,
        seed: u64,
        batches: usize,
    ) -> Result<Self, Violation> {
        let mut generator = BatchGenerator::new(seed);
        let mut history = History::new(Model::default());
        let mut store = open_and_verify(&**fixture, &Model::default(), "initially").await?;

        let mut acknowledged = Vec::new();
        let mut synced = Vec::new();
        for _ in 0..batches {
            let batch = generator.batch();
            history.write(&batch);
            store.write(batch).await.required("a write")?;
            acknowledged.push(disk.steps());
            synced.push(history.synced);
        }
        Ok(Self { history, acknowledged, synced })
    }

    /// Returns the minimum and maximum number of batches after a crash before this disk operation.
    fn surviving_batches(&self, step: usize) -> (usize, usize) {
        let acknowledged = self.acknowledged.partition_point(|&steps| steps <= step);
        let min_batches = if acknowledged == 0 { 0 } else { self.synced[acknowledged - 1] };
        // The batch that was being written may also be complete.
        let max_batches = (acknowledged + 1).min(self.acknowledged.len());
        (min_batches, max_batches)
    }
}

/// The content of a log after each batch.
pub(super) struct History {
    pub(super) models: Vec<Model>,
    /// The number of batches that must survive a crash.
    pub(super) synced: usize,
}

impl History {
    pub(super) fn new(model: Model) -> Self {
        Self { models: vec![model], synced: 0 }
    }

    pub(super) fn write(&mut self, batch: &WriteBatch) {
        let mut model = self.models[self.models.len() - 1].clone();
        model.write(batch);
        self.models.push(model);
        if batch.sync {
            self.synced = self.models.len() - 1;
        }
    }

    /// Returns how many of the first batches result in the `recovered` content. Describes the
    /// difference if no number from `min_batches` to `max_batches` does.
    pub(super) fn match_prefix(
        &self,
        recovered: &Contents,
        min_batches: usize,
        max_batches: usize,
    ) -> Result<usize, String> {
        // Some batches have no effect, so prefer the highest number.
        let explains_content = |count: &usize| self.models[*count].contents() == *recovered;
        if let Some(count) = (min_batches..=max_batches).rev().find(explains_content) {
            return Ok(count);
        }

        if let Some(count) = (0..min_batches).rev().find(explains_content) {
            let lost = min_batches - count;
            return Err(format!("{lost} of {min_batches} acknowledged batches are lost"));
        }
        let difference = recovered.difference(&self.models[max_batches].contents());
        Err(format!(
            "the log does not consist of whole batches: after {max_batches} batches, it has \
             {difference}"
        ))
    }

    /// Describes a part of the `recovered` log that was never written, if there is one. The parts
    /// may come from different moments of the history. The base is the point up to which the log is
    /// compacted.
    pub(super) fn find_unwritten_data(&self, recovered: &Contents) -> Option<String> {
        let versions: Vec<Contents> = self.models.iter().map(Model::contents).collect();
        if !versions.iter().any(|version| version.base == recovered.base) {
            return Some(format!("a base that was never written: {:?}", recovered.base));
        }
        if !versions.iter().any(|version| version.hard_state == recovered.hard_state) {
            return Some(format!(
                "a hard state that was never written: {:?}",
                recovered.hard_state
            ));
        }
        if !versions.iter().any(|version| version.identity == recovered.identity) {
            return Some(format!("an identity that was never written: {:?}", recovered.identity));
        }

        // The entries must be contiguous from the base to the last one.
        let mut next = recovered.base.log_id.index + 1;
        for entry in &recovered.entries {
            let was_written = versions.iter().any(|version| version.entries.contains(entry));
            if entry.log_id().index != next || !was_written {
                return Some(format!("entry {} at index {next}", entry.log_id()));
            }
            next += 1;
        }
        if recovered.last.index + 1 != next {
            return Some(format!("a last entry {} that does not exist", recovered.last));
        }
        None
    }
}

/// Returns variants of a crash with descriptions.
fn crash_variants(seed: usize) -> [(Unsynced, &'static str); 4] {
    let seed = seed as u64;
    [
        (Unsynced::Lost, "lost all unsynced data"),
        (Unsynced::Kept, "kept all data"),
        (Unsynced::Random(2 * seed), "randomly lost unsynced data"),
        (Unsynced::Random(2 * seed + 1), "randomly lost unsynced data"),
    ]
}

pub(super) const NO_DISK: &str = "the store does not use `Files`";
