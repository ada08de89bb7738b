//! Defective state machines.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, LogId, Snapshot, StateMachine};
use kontiki_conformance::state_machine::{CASES, OpenStateMachine};
use kontiki_conformance::{Fixture, StateMachineFixture};

use super::{assert_fails, assert_only_fails};

#[derive(Clone, Copy, PartialEq)]
enum Defect {
    AppliedIsAhead,
    ForgetsPositionOfSnapshot,
    RespondsByBatch,
    CapturesWhenWritten,
    OmitsAResponse,
    IgnoresWriteErrors,
    IgnoresReadErrors,
    IgnoresCommandsWithoutResponses,
    RestoreKeepsState,
    /// The contract permits this, as long as `sync` has not confirmed the commands.
    LosesCommandsWhenClosed,
    None,
    RespondsWithItsId,
    RejectsEmptySnapshots,
    RestoresHalfOfTheState,
    SnapshotChangesState,
    WritesItsId,
}

/// Stores all commands and responds with their total size.
struct Machine {
    defect: Defect,
    id: u64,
    all: Arc<Mutex<Vec<u8>>>,
    applied: Arc<Mutex<LogId>>,
}

struct Captured {
    defect: Defect,
    captured: Vec<u8>,
    current: Arc<Mutex<Vec<u8>>>,
}

#[async_trait]
impl StateMachine for Machine {
    async fn applied(&mut self) -> Result<LogId, BoxError> {
        let mut applied = *self.applied.lock().unwrap();
        if self.defect == Defect::AppliedIsAhead && applied.index > 100 {
            applied.index += 1;
        }
        Ok(applied)
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut all = self.all.lock().unwrap();
        let (mut responses, count) = (Vec::new(), commands.len());
        for command in commands {
            all.extend_from_slice(&command.data);
            *self.applied.lock().unwrap() = command.log_id;
            let id = match self.defect {
                Defect::RespondsWithItsId => self.id,
                Defect::RespondsByBatch => count as u64,
                _ => 0,
            };
            responses.push(format!("{} {id}", all.len()).into());
        }
        if self.defect == Defect::OmitsAResponse && count > 50 {
            responses.pop();
        }
        Ok(responses)
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> Result<(), BoxError> {
        if self.defect == Defect::IgnoresCommandsWithoutResponses {
            return Ok(());
        }
        self.apply(commands).await.map(drop)
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        let mut all = self.all.lock().unwrap();
        if self.defect == Defect::SnapshotChangesState {
            all.push(b'!');
        }
        let mut captured = all.clone();
        if self.defect == Defect::WritesItsId {
            captured.extend(self.id.to_le_bytes());
        }
        Ok(Box::new(Captured { defect: self.defect, captured, current: Arc::clone(&self.all) }))
    }

    async fn restore(&mut self, meta: &SnapshotMeta, mut from: ByteReader) -> Result<(), BoxError> {
        let mut bytes = Vec::new();
        let read = from.read_to_end(&mut bytes).await;
        if self.defect != Defect::IgnoresReadErrors {
            read?;
        }
        match self.defect {
            Defect::RejectsEmptySnapshots if bytes.is_empty() => {
                return Err("the snapshot is empty".into());
            }
            Defect::RestoresHalfOfTheState => bytes.truncate(bytes.len() / 2),
            Defect::WritesItsId => bytes.truncate(bytes.len().saturating_sub(8)),
            _ => {}
        }
        let mut all = self.all.lock().unwrap();
        if self.defect != Defect::RestoreKeepsState {
            all.clear();
        }
        all.extend(bytes);
        if self.defect != Defect::ForgetsPositionOfSnapshot {
            *self.applied.lock().unwrap() = meta.log_id;
        }
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Snapshot for Captured {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        let current = self.current.lock().unwrap().clone();
        let written = sink.write_all(if self.defect == Defect::CapturesWhenWritten {
            &current
        } else {
            &self.captured
        });
        match written.await {
            Err(_) if self.defect == Defect::IgnoresWriteErrors => Ok(()),
            written => Ok(written?),
        }
    }
}

struct MachineFixture(Defect, AtomicU64);

impl Fixture for MachineFixture {}

impl StateMachineFixture for MachineFixture {
    fn new_state_machine(&self) -> Box<dyn StateMachine> {
        let id = self.1.fetch_add(1, Ordering::SeqCst);
        Box::new(Machine { defect: self.0, id, all: Arc::default(), applied: Arc::default() })
    }

    fn durable(&self) -> Option<OpenStateMachine> {
        let (defect, all, applied) = (self.0, Arc::default(), Arc::default());
        Some(Box::new(move || {
            if defect == Defect::LosesCommandsWhenClosed {
                return Box::new(Machine {
                    defect,
                    id: 0,
                    all: Arc::default(),
                    applied: Arc::default(),
                });
            }
            let (all, applied) = (Arc::clone(&all), Arc::clone(&applied));
            Box::new(Machine { defect, id: 0, all, applied })
        }))
    }

    fn command(&self, number: u64) -> Bytes {
        vec![number as u8; 1 + number as usize % 7].into()
    }
}

fn with(defect: Defect) -> impl Fn() -> Arc<dyn StateMachineFixture> {
    move || Arc::new(MachineFixture(defect, AtomicU64::new(0)))
}

#[test]
fn database_may_lose_commands_but_no_restored_state() {
    let fixture = with(Defect::LosesCommandsWhenClosed);
    assert_only_fails(CASES, fixture, &["restored_position_survives_reopening"]);
}

#[test]
fn each_defect_fails_the_matching_case() {
    assert_only_fails(CASES, with(Defect::None), &[]);
    for (defect, name, text) in [
        (
            Defect::AppliedIsAhead,
            "reopened_state_continues_where_it_ended",
            "after command 111 was applied",
        ),
        (
            Defect::ForgetsPositionOfSnapshot,
            "restored_position_survives_reopening",
            "after `restore`",
        ),
        (Defect::RespondsByBatch, "batch_size_does_not_matter", "for command"),
        (Defect::CapturesWhenWritten, "snapshot_contains_state_at_capture", "a different snapshot"),
        (Defect::OmitsAResponse, "every_command_has_one_response", "99 responses for 100 commands"),
        (Defect::IgnoresWriteErrors, "failing_sink_is_an_error", "although the sink failed"),
        (Defect::IgnoresReadErrors, "unreadable_snapshot_is_an_error", "although reading failed"),
        (
            Defect::IgnoresCommandsWithoutResponses,
            "state_is_the_same_without_responses",
            "a different snapshot",
        ),
        (Defect::RestoreKeepsState, "restore_replaces_all_state", "a different snapshot"),
        (Defect::RespondsWithItsId, "replicas_return_same_responses", "for command 1, "),
        (Defect::RejectsEmptySnapshots, "empty_state_can_be_restored", "the snapshot is empty"),
        (
            Defect::RestoresHalfOfTheState,
            "restored_state_equals_captured_state",
            "a different snapshot",
        ),
        (Defect::SnapshotChangesState, "snapshot_does_not_change_state", "a different snapshot"),
        (Defect::WritesItsId, "replicas_write_same_snapshot", "different snapshots"),
    ] {
        assert_fails(CASES, with(defect), &[(name, text)]);
    }
}
