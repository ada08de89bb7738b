//! The state machine inside the wrapper under test.

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxResult, Command, Companion, Decoder, Fingerprinter, LogId, LogTime, Membership, NodeId,
    Peers, Snapshot, StateMachine,
};

use crate::{lock, read_all};

/// A state machine that records the calls of the method under test. Clones share the record.
///
/// A `Box<Mock>` coerces to a `Box<dyn StateMachine>`. For a generic wrapper, unbox it.
#[derive(Clone, Debug)]
pub struct Mock {
    method: &'static str,
    results: Results,
    calls: Arc<Mutex<Vec<String>>>,
    last_index: u64,
}

/// What the mock returns.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Results {
    /// Values that differ from the defaults of the trait.
    Custom,
    /// The defaults of the trait.
    Default,
    /// Like `Custom`, but the method under test returns an error if it can.
    Error,
}

impl Mock {
    pub(super) fn new(method: &'static str, results: Results) -> Self {
        Self { method, results, calls: Arc::default(), last_index: 0 }
    }

    /// Returns the arguments of each call. A method without arguments is safe to repeat, so it
    /// counts only once.
    pub(super) fn calls(&self) -> Vec<String> {
        let mut calls = lock(&self.calls).clone();
        calls.dedup_by(|call, _| call == "()");
        calls
    }

    /// Records each command as a call, because a wrapper may split a batch.
    fn apply_all(&mut self, method: &str, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        let mut responses = Vec::new();
        for command in commands {
            self.call(method, &command)?;
            self.last_index = command.log_id.index;
            responses.push(format!("response {}", command.log_id).into());
        }
        Ok(responses)
    }

    /// Records a call of a method that can fail.
    fn call(&self, method: &str, arguments: impl Debug) -> BoxResult<()> {
        self.record(method, arguments);
        if method == self.method && self.results == Results::Error {
            return Err("an error of the inner state machine".into());
        }
        Ok(())
    }

    fn record(&self, method: &str, arguments: impl Debug) {
        if method == self.method {
            lock(&self.calls).push(format!("{arguments:?}"));
        }
    }

    fn choose<T>(&self, custom: T, default: T) -> T {
        if self.results == Results::Default { default } else { custom }
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "each method needs a case in the suite")]
impl StateMachine for Mock {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        drop(runtime);
        self.record("attach", ());
    }

    async fn applied(&mut self) -> BoxResult<LogId> {
        self.call("applied", ())?;
        Ok(self.choose(LogId { term: 1, index: 7 }, LogId::default()))
    }

    async fn sync(&mut self) -> BoxResult<LogId> {
        self.call("sync", ())?;
        Ok(self.choose(LogId { term: 1, index: 5 }, LogId::default()))
    }

    async fn claim(&mut self, owner: NodeId) -> BoxResult<NodeId> {
        self.call("claim", owner)?;
        Ok(self.choose(NodeId::from(2), owner))
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        self.call("has_existing_data", ())?;
        Ok(self.choose(true, false))
    }

    fn has_comparable_snapshots(&self) -> bool {
        self.record("has_comparable_snapshots", ());
        self.choose(true, false)
    }

    fn fingerprinter(&self) -> Option<Arc<dyn Fingerprinter>> {
        self.record("fingerprinter", ());
        self.choose(Some(Arc::new(Part(self.clone())) as _), None)
    }

    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        self.record("decoder", ());
        self.choose(Some(Arc::new(Part(self.clone())) as _), None)
    }

    fn companion(&self) -> Option<Arc<dyn Companion>> {
        self.record("companion", ());
        self.choose(Some(Arc::new(Part(self.clone())) as _), None)
    }

    fn keeps_commands(&self) -> bool {
        self.record("keeps_commands", ());
        self.choose(false, true)
    }

    async fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        self.apply_all("apply", commands)
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> BoxResult<()> {
        self.apply_all("apply_without_responses", commands).map(drop)
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        self.apply_all("apply_envelopes", commands)
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.record("next_deadline", ());
        self.choose(Some(LogTime::from_nanos(1 + self.last_index)), None)
    }

    async fn expire(&mut self, at: LogId, now: LogTime) -> BoxResult<()> {
        self.call("expire", (at, now))
    }

    async fn membership_changed(&mut self, at: LogId, membership: &Membership) -> BoxResult<()> {
        self.call("membership_changed", (at, membership))
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        self.call("snapshot", ())?;
        Ok(Box::new(Part(self.clone())))
    }

    async fn check(&mut self, snapshot: ByteReader) -> BoxResult<()> {
        self.call("check", read(snapshot).await?)
    }

    async fn restore_checked(&mut self, meta: &SnapshotMeta) -> BoxResult<bool> {
        self.call("restore_checked", meta.log_id)?;
        Ok(self.choose(true, false))
    }

    async fn restore(&mut self, meta: &SnapshotMeta, snapshot: ByteReader) -> BoxResult<()> {
        self.call("restore", (meta.log_id, read(snapshot).await?))
    }
}

/// The snapshot, decoder or companion of a mock.
#[derive(Debug)]
struct Part(Mock);

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "each method needs a case in the suite")]
impl Snapshot for Part {
    async fn size(&mut self) -> BoxResult<Option<u64>> {
        self.0.call("Snapshot::size", ())?;
        Ok(self.0.choose(Some(STATE.len() as u64), None))
    }

    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> BoxResult<()> {
        Ok(sink.write_all(STATE).await?)
    }
}

#[async_trait]
impl Decoder for Part {
    fn check_command(&self, _: &[u8]) -> BoxResult<()> {
        self.0.call("decoder", ())
    }

    async fn check_snapshot(&self, snapshot: ByteReader) -> BoxResult<()> {
        self.0.call("decoder", read(snapshot).await?)
    }
}

#[async_trait]
impl Fingerprinter for Part {
    async fn capture(&self, _: LogId) -> BoxResult<Box<dyn Snapshot>> {
        Err("the mock has no state".into())
    }
}

impl Companion for Part {
    fn start(&self, _: Peers) {}

    fn wrap(&self, command: &[u8]) -> BoxResult<Bytes> {
        Ok(Bytes::copy_from_slice(command))
    }

    fn respond(&self, _: &[u8]) -> Option<Bytes> {
        None
    }

    fn has_imported_state(&self) -> bool {
        self.0.results == Results::Custom
    }
}

async fn read(mut snapshot: ByteReader) -> BoxResult<Bytes> {
    let mut bytes = Vec::new();
    read_all(&mut snapshot, &mut bytes).await?;
    Ok(bytes.into())
}

const STATE: &[u8] = b"the state of the mock";
