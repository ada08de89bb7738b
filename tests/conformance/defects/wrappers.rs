//! Wrappers of a state machine with a defect in one method.

use std::sync::Arc;

use async_trait::async_trait;
use futures::io::AsyncWrite;
use kontiki::runtime::{ByteReader, Runtime, Smol};
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxResult, Bytes, Command, Companion, Decoder, Fingerprinter, LogId, LogTime, Membership,
    NodeId, Snapshot, StateMachine,
};
use kontiki_conformance::wrapper::{CASES, Mock};
use kontiki_conformance::{Fixture, WrapperFixture};

use super::{assert_fails, assert_only_fails};

#[test]
fn complete_wrapper_passes() {
    assert_only_fails(CASES, || Arc::new(Defect::None) as _, &[]);
}

#[test]
fn each_forgotten_method_is_named() {
    for (case, method) in methods() {
        let fixture = || Arc::new(Defect::Forgets(method)) as _;
        assert_fails(CASES, fixture, &[(case, &format!("`{method}` did not reach"))]);
        // Other cases need these two methods for their set-up.
        if !["apply", "snapshot"].contains(&method) {
            assert_only_fails(CASES, fixture, &[case]);
        }
    }
}

#[test]
fn each_dropped_result_is_named() {
    let without_constant = ["attach", "snapshot", "Snapshot::size"];
    for (case, method) in methods().filter(|(_, method)| !without_constant.contains(method)) {
        let fixture = || Arc::new(Defect::DropsResult(method)) as _;
        // Without the decoder, the calls of the decoder itself are missing.
        let symptom = if method == "decoder" { "was called with" } else { "resulted in" };
        assert_fails(CASES, fixture, &[(case, &format!("`{method}` {symptom}"))]);
        assert_only_fails(CASES, fixture, &[case]);
    }
}

#[test]
fn changed_argument_is_found() {
    let fixture = || Arc::new(Defect::ExpiresAtZero) as _;
    assert_fails(CASES, fixture, &[("forwards_expire", "`expire` was called with")]);
}

/// Returns each case with the method that its requirement begins with.
fn methods() -> impl Iterator<Item = (&'static str, &'static str)> {
    CASES.iter().map(|case| (case.name(), case.requirement().split('`').nth(1).unwrap()))
}

#[derive(Clone, Copy, PartialEq)]
enum Defect {
    DropsResult(&'static str),
    ExpiresAtZero,
    Forgets(&'static str),
    None,
}

impl Fixture for Defect {}

impl WrapperFixture for Defect {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(Smol::new())
    }

    fn wrap(&self, inner: Box<Mock>) -> Box<dyn StateMachine> {
        Box::new(Defective { inner, defaults: Defaults, defect: *self })
    }
}

struct Defective {
    inner: Box<dyn StateMachine>,
    defaults: Defaults,
    defect: Defect,
}

impl Defective {
    fn target_mut(&mut self, method: &'static str) -> &mut dyn StateMachine {
        if self.defect == Defect::Forgets(method) { &mut self.defaults } else { &mut *self.inner }
    }

    fn target(&self, method: &'static str) -> &dyn StateMachine {
        if self.defect == Defect::Forgets(method) { &self.defaults } else { &*self.inner }
    }

    fn result<T>(&self, method: &'static str, result: T, constant: T) -> T {
        if self.defect == Defect::DropsResult(method) { constant } else { result }
    }
}

#[async_trait]
impl StateMachine for Defective {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.target_mut("attach").attach(runtime);
    }

    async fn applied(&mut self) -> BoxResult<LogId> {
        let result = self.target_mut("applied").applied().await;
        self.result("applied", result, Ok(LogId::default()))
    }

    async fn sync(&mut self) -> BoxResult<LogId> {
        let result = self.target_mut("sync").sync().await;
        self.result("sync", result, Ok(LogId::default()))
    }

    async fn claim(&mut self, owner: NodeId) -> BoxResult<NodeId> {
        let result = self.target_mut("claim").claim(owner).await;
        self.result("claim", result, Ok(owner))
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        let result = self.target_mut("has_existing_data").has_existing_data().await;
        self.result("has_existing_data", result, Ok(false))
    }

    fn has_comparable_snapshots(&self) -> bool {
        let result = self.target("has_comparable_snapshots").has_comparable_snapshots();
        self.result("has_comparable_snapshots", result, false)
    }

    fn fingerprinter(&self) -> Option<Arc<dyn Fingerprinter>> {
        let result = self.target("fingerprinter").fingerprinter();
        self.result("fingerprinter", result, None)
    }

    fn decoder(&self) -> Option<Arc<dyn Decoder>> {
        let result = self.target("decoder").decoder();
        self.result("decoder", result, None)
    }

    fn companion(&self) -> Option<Arc<dyn Companion>> {
        let result = self.target("companion").companion();
        self.result("companion", result, None)
    }

    fn keeps_commands(&self) -> bool {
        let result = self.target("keeps_commands").keeps_commands();
        self.result("keeps_commands", result, false)
    }

    async fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        let result = self.target_mut("apply").apply(commands).await;
        self.result("apply", result, Ok(Vec::new()))
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> BoxResult<()> {
        let result =
            self.target_mut("apply_without_responses").apply_without_responses(commands).await;
        self.result("apply_without_responses", result, Ok(()))
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        let result = self.target_mut("apply_envelopes").apply_envelopes(commands).await;
        self.result("apply_envelopes", result, Ok(Vec::new()))
    }

    fn next_deadline(&self) -> Option<LogTime> {
        let result = self.target("next_deadline").next_deadline();
        self.result("next_deadline", result, None)
    }

    async fn expire(&mut self, at: LogId, now: LogTime) -> BoxResult<()> {
        let now = if self.defect == Defect::ExpiresAtZero { LogTime::ZERO } else { now };
        let result = self.target_mut("expire").expire(at, now).await;
        self.result("expire", result, Ok(()))
    }

    async fn membership_changed(&mut self, at: LogId, membership: &Membership) -> BoxResult<()> {
        let result = self.target_mut("membership_changed").membership_changed(at, membership).await;
        self.result("membership_changed", result, Ok(()))
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        let snapshot = self.target_mut("snapshot").snapshot().await?;
        let forgets_size = self.defect == Defect::Forgets("Snapshot::size");
        Ok(if forgets_size { Box::new(WithoutSize(Some(snapshot))) } else { snapshot })
    }

    async fn check(&mut self, snapshot: ByteReader) -> BoxResult<()> {
        let result = self.target_mut("check").check(snapshot).await;
        self.result("check", result, Ok(()))
    }

    async fn restore_checked(&mut self, meta: &SnapshotMeta) -> BoxResult<bool> {
        let result = self.target_mut("restore_checked").restore_checked(meta).await;
        self.result("restore_checked", result, Ok(true))
    }

    async fn restore(&mut self, meta: &SnapshotMeta, snapshot: ByteReader) -> BoxResult<()> {
        let result = self.target_mut("restore").restore(meta, snapshot).await;
        self.result("restore", result, Ok(()))
    }
}

/// Has the default methods of the trait, and required methods that do nothing.
struct Defaults;

#[async_trait]
impl StateMachine for Defaults {
    async fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        Ok(Box::new(WithoutSize(None)))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> BoxResult<()> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(false)
    }
}

struct WithoutSize(Option<Box<dyn Snapshot>>);

#[async_trait]
impl Snapshot for WithoutSize {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> BoxResult<()> {
        let Some(inner) = self.0 else { return Ok(()) };
        inner.write_to(sink).await
    }
}
