//! Wrappers of state machines that use `kontiki::wrapper`.

use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use kontiki::runtime::{Runtime, Smol};
use kontiki::wrapper::{self, Apply, Restore, Wrapper};
use kontiki::{BoxResult, Bytes, StateMachine};
use kontiki_conformance::wrapper::{CASES, Mock};
use kontiki_conformance::{CaseResult, Fixture, Outcome, WrapperFixture};

kontiki_conformance::wrapper_tests!(With(Defaults, &[]));

#[test]
fn two_overrides_receive_all_commands_and_restores() {
    for (case, line) in [
        ("forwards_apply", "2 commands"),
        ("forwards_apply_without_responses", "2 commands"),
        ("forwards_apply_envelopes", "2 envelopes"),
        ("forwards_restore", "restore"),
        ("forwards_restore_checked", "restore"),
    ] {
        let logger = Logger::default();
        assert_eq!(check(case, With(logger.clone(), &[])), Ok(Outcome::Passed));
        assert_eq!(*logger.0.lock().unwrap(), line, "{case}");
    }
}

#[test]
fn missing_responses_and_a_skipped_restore_are_errors() {
    for (case, error) in [
        ("forwards_apply", "`Wrapper::apply` returned `None`"),
        ("forwards_apply_envelopes", "`Wrapper::apply` returned `None`"),
        ("forwards_restore", "`Wrapper::restore` returned `false`"),
    ] {
        let violation = check(case, With(Skips, &[])).unwrap_err().to_string();
        assert!(violation.contains(error), "{violation}");
    }
}

#[test]
fn only_methods_that_are_changed_on_purpose_are_skipped() {
    let outcome = check("forwards_apply", With(Skips, &["apply"]));
    assert!(matches!(outcome, Ok(Outcome::NotApplicable { .. })));
    assert!(check("forwards_apply_envelopes", With(Skips, &["apply"])).is_err());
}

#[test]
fn wrapper_may_split_a_call() {
    for case in ["forwards_apply", "forwards_apply_without_responses", "forwards_apply_envelopes"] {
        assert_eq!(check(case, With(Splits, &[])), Ok(Outcome::Passed), "{case}");
    }
}

fn check(name: &str, fixture: impl WrapperFixture) -> CaseResult {
    CASES.iter().find(|case| case.name() == name).unwrap().check(&(Arc::new(fixture) as _))
}

/// A wrapper, and the methods that it changes on purpose.
struct With<W>(W, &'static [&'static str]);

impl<W: Wrapper + Sync> Fixture for With<W> {}

impl<W: Wrapper + Clone + Sync> WrapperFixture for With<W> {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(Smol::new())
    }

    fn wrap(&self, inner: Box<Mock>) -> Box<dyn StateMachine> {
        wrapper::machine(self.0.clone(), inner)
    }

    fn changed_methods(&self) -> &[&str] {
        self.1
    }
}

#[derive(Clone)]
struct Defaults;

impl Wrapper for Defaults {}

/// Describes the last call.
#[derive(Clone, Default)]
struct Logger(Arc<Mutex<String>>);

#[async_trait]
impl Wrapper for Logger {
    async fn apply(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Apply,
    ) -> BoxResult<Option<Vec<Bytes>>> {
        let kind = if call.has_envelopes() { "envelopes" } else { "commands" };
        *self.0.lock().unwrap() = format!("{} {kind}", call.commands.len());
        call.forward(inner).await
    }

    async fn restore(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Restore<'_>,
    ) -> BoxResult<bool> {
        *self.0.lock().unwrap() = "restore".to_owned();
        call.forward(inner).await
    }
}

#[derive(Clone)]
struct Skips;

#[async_trait]
impl Wrapper for Skips {
    async fn apply(&mut self, _: &mut dyn StateMachine, _: Apply) -> BoxResult<Option<Vec<Bytes>>> {
        Ok(None)
    }

    async fn restore(&mut self, _: &mut dyn StateMachine, _: Restore<'_>) -> BoxResult<bool> {
        Ok(false)
    }
}

#[derive(Clone)]
struct Splits;

#[async_trait]
impl Wrapper for Splits {
    async fn apply(
        &mut self,
        inner: &mut dyn StateMachine,
        mut call: Apply,
    ) -> BoxResult<Option<Vec<Bytes>>> {
        let (rest, needs_responses) = (call.split_off(1), call.needs_responses());
        let parts = [call.forward(inner).await?, rest.forward(inner).await?];
        Ok(needs_responses.then(|| parts.into_iter().flatten().flatten().collect()))
    }
}
