//! Tests for a [`StateMachine`] that wraps another one, with or without [`kontiki::wrapper`].
//!
//! Each case calls one method of a mock state machine, once directly and once through the wrapper.
//! The mock must receive the same arguments, and the caller the same result.

use std::fmt::Debug;
use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;
use futures::io::Cursor;
use kontiki::runtime::{BoxFuture, Runtime};
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxResult, Chain, Command, LogId, LogTime, Member, Membership, NodeId, StateMachine,
};

mod mock;

pub use self::mock::Mock;
use self::mock::Results;
use super::{CaseResult, Fixture, PASSED, not_applicable};

/// Creates the wrapper under test.
///
/// ```
/// use std::sync::Arc;
///
/// use kontiki::StateMachine;
/// use kontiki::runtime::{Runtime, Smol};
/// use kontiki_conformance::wrapper::Mock;
/// use kontiki_conformance::{Fixture, WrapperFixture};
///
/// # struct Metrics;
/// # impl kontiki::wrapper::Wrapper for Metrics {}
/// struct MetricsFixture;
///
/// impl Fixture for MetricsFixture {}
///
/// impl WrapperFixture for MetricsFixture {
///     fn runtime(&self) -> Arc<dyn Runtime> {
///         Arc::new(Smol::new())
///     }
///
///     fn wrap(&self, inner: Box<Mock>) -> Box<dyn StateMachine> {
///         kontiki::wrapper::machine(Metrics, inner)
///     }
/// }
///
/// kontiki_conformance::wrapper_tests!(MetricsFixture);
/// ```
pub trait WrapperFixture: Fixture {
    /// Returns the runtime for [`StateMachine::attach`].
    fn runtime(&self) -> Arc<dyn Runtime>;

    /// Returns a new wrapper around `inner`.
    fn wrap(&self, inner: Box<Mock>) -> Box<dyn StateMachine>;

    /// Returns a command. Override this method if the wrapper decodes commands.
    fn command(&self, number: u64) -> Bytes {
        number.to_string().into()
    }

    /// Returns the methods whose arguments or results the wrapper changes on purpose, such as
    /// `"decoder"` or `"Snapshot::size"`. Their cases are skipped. Defaults to none.
    fn changed_methods(&self) -> &[&str] {
        &[]
    }
}

suite! {
    ($)
    /// Creates a test for each method that a wrapper of a [`StateMachine`](kontiki::StateMachine)
    /// must forward. Takes an expression that returns a [`WrapperFixture`](crate::WrapperFixture).
    wrapper_tests, wrapper, WrapperFixture;

    self {
        /// `attach` must be forwarded. Otherwise, blocking work runs on the executor, and delays
        /// heartbeats.
        forwards_attach,
        /// `applied` must be forwarded. Otherwise, the node treats a state on disk as a state in
        /// memory.
        forwards_applied,
        /// `sync` must be forwarded. Otherwise, the node writes full snapshots of a database, or
        /// compacts commands that are not durable in it.
        forwards_sync,
        /// `claim` must be forwarded. Otherwise, the node accepts the database of another server.
        forwards_claim,
        /// `has_existing_data` must be forwarded. Otherwise, data from before kontiki can be lost.
        forwards_has_existing_data,
        /// `has_comparable_snapshots` must be forwarded. Otherwise, the node misses different
        /// states, or reports equal ones as different.
        forwards_has_comparable_snapshots,
        /// `fingerprinter` must be forwarded. Otherwise, the servers do not compare their states.
        forwards_fingerprinter,
        /// `decoder` must be forwarded. Otherwise, the node accepts commands and snapshots that
        /// cannot be decoded.
        forwards_decoder,
        /// `companion` must be forwarded. Otherwise, commands get no envelopes, and the server
        /// cannot run in a cluster that uses them.
        forwards_companion,
        /// `keeps_commands` must be forwarded. Otherwise, the node copies commands needlessly, or
        /// kept commands hold large buffers in memory.
        forwards_keeps_commands,
        /// `apply` must be forwarded. Otherwise, commands or their responses are lost.
        forwards_apply,
        /// `apply_without_responses` must be forwarded. Otherwise, servers create responses that
        /// have no receiver, or lose commands.
        forwards_apply_without_responses,
        /// `apply_envelopes` must be forwarded. Otherwise, the node stops at the first envelope, or
        /// misreads it as a command.
        forwards_apply_envelopes,
        /// `next_deadline` must be forwarded. Otherwise, the node never calls `expire`.
        forwards_next_deadline,
        /// `expire` must be forwarded. Otherwise, nothing expires.
        forwards_expire,
        /// `membership_changed` must be forwarded. Otherwise, the state misses changes of the
        /// membership.
        forwards_membership_changed,
        /// `snapshot` must be forwarded. Otherwise, snapshots do not contain the state.
        forwards_snapshot,
        /// `Snapshot::size` must be forwarded. Otherwise, the node copies a database to a file
        /// before it sends it.
        forwards_snapshot_size,
        /// `check` must be forwarded. Otherwise, a backup that cannot be restored is accepted, and
        /// stops all servers.
        forwards_check,
        /// `restore_checked` must be forwarded. Otherwise, reads wait while a backup is loaded
        /// again, or the backup is not restored.
        forwards_restore_checked,
        /// `restore` must be forwarded. Otherwise, the node applies later commands to the wrong
        /// state.
        forwards_restore,
    }
}

async fn execute(_: Arc<dyn WrapperFixture>, case: impl Future<Output = CaseResult>) -> CaseResult {
    case.await
}

async fn forwards_attach(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    // Each case begins with this call.
    compare(&*fixture, "attach", |_, _| Box::pin(async { Ok(()) })).await
}

async fn forwards_applied(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "applied", |machine, _| machine.applied()).await
}

async fn forwards_sync(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "sync", |machine, _| machine.sync()).await
}

async fn forwards_claim(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "claim", |machine, _| machine.claim(NodeId::from(1))).await
}

async fn forwards_has_existing_data(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "has_existing_data", |machine, _| machine.has_existing_data()).await
}

async fn forwards_has_comparable_snapshots(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "has_comparable_snapshots", |machine, _| {
        Box::pin(async move { Ok(machine.has_comparable_snapshots()) })
    })
    .await
}

async fn forwards_fingerprinter(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "fingerprinter", |machine, _| {
        Box::pin(async move { Ok(machine.fingerprinter().is_some()) })
    })
    .await
}

async fn forwards_decoder(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "decoder", |machine, commands| {
        Box::pin(async move {
            let Some(decoder) = machine.decoder() else { return Ok(None) };
            let command = decoder.check_command(&commands[0].data);
            // A wrapper that changes the bytes of snapshots must also wrap the decoder.
            let snapshot = Box::pin(Cursor::new(capture(machine).await?));
            Ok(Some([command.is_ok(), decoder.check_snapshot(snapshot).await.is_ok()]))
        })
    })
    .await
}

async fn forwards_companion(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "companion", |machine, _| {
        Box::pin(
            async move { Ok(machine.companion().map(|companion| companion.has_imported_state())) },
        )
    })
    .await
}

async fn forwards_keeps_commands(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "keeps_commands", |machine, _| {
        Box::pin(async move { Ok(machine.keeps_commands()) })
    })
    .await
}

async fn forwards_apply(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "apply", |machine, commands| machine.apply(commands)).await
}

async fn forwards_apply_without_responses(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "apply_without_responses", |machine, commands| {
        machine.apply_without_responses(commands)
    })
    .await
}

async fn forwards_apply_envelopes(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "apply_envelopes", |machine, commands| machine.apply_envelopes(commands))
        .await
}

async fn forwards_next_deadline(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "next_deadline", |machine, commands| {
        Box::pin(async move {
            // Commands change the deadline, so a wrapper must not keep an earlier result.
            let before = machine.next_deadline();
            let _ = machine.apply(commands).await;
            Ok([before, machine.next_deadline()])
        })
    })
    .await
}

async fn forwards_expire(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "expire", |machine, _| machine.expire(AT, NOW)).await
}

async fn forwards_membership_changed(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "membership_changed", |machine, _| {
        Box::pin(async move {
            let membership = Membership::for_test([Member::voter(NodeId::from(1), "one")], 1);
            machine.membership_changed(AT, &membership).await
        })
    })
    .await
}

async fn forwards_snapshot(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "snapshot", |machine, _| {
        Box::pin(async move { capture(machine).await.map(drop) })
    })
    .await
}

async fn forwards_snapshot_size(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "Snapshot::size", |machine, _| {
        Box::pin(async move {
            let mut snapshot = machine.snapshot().await?;
            let mut bytes = Vec::new();
            let size = snapshot.size().await?;
            snapshot.write_to(&mut bytes).await?;
            // A wrapper may add bytes, if it also counts them.
            Ok(size.map(|size| if size == bytes.len() as u64 { "exact" } else { "wrong" }))
        })
    })
    .await
}

async fn forwards_check(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "check", |machine, _| {
        Box::pin(async move {
            let snapshot = Box::pin(Cursor::new(capture(machine).await?));
            machine.check(snapshot).await
        })
    })
    .await
}

async fn forwards_restore_checked(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "restore_checked", |machine, _| {
        Box::pin(async move {
            let snapshot = Box::pin(Cursor::new(capture(machine).await?));
            machine.check(snapshot).await?;
            machine.restore_checked(&meta()).await
        })
    })
    .await
}

async fn forwards_restore(fixture: Arc<dyn WrapperFixture>) -> CaseResult {
    compare(&*fixture, "restore", |machine, _| {
        Box::pin(async move {
            let snapshot = Box::pin(Cursor::new(capture(machine).await?));
            machine.restore(&meta(), snapshot).await
        })
    })
    .await
}

/// Calls the method under test, after the calls that it depends on.
type Call<T> = fn(&mut dyn StateMachine, Vec<Command>) -> BoxFuture<'_, BoxResult<T>>;

/// Checks that a wrapper around a state machine changes neither the arguments nor the result of
/// `method`, which `call` invokes.
async fn compare<T: Debug + PartialEq>(
    fixture: &dyn WrapperFixture,
    method: &'static str,
    call: Call<T>,
) -> CaseResult {
    if fixture.changed_methods().contains(&method) {
        return not_applicable("the wrapper changes this method on purpose");
    }

    // Two consecutive commands. The log position `AT` is after all that the mock returns.
    let command = |index| Command { log_id: LogId { index, ..AT }, data: fixture.command(index) };
    let commands = vec![command(AT.index), command(AT.index + 1)];

    // Vary the results of the mock, so that a wrapper cannot pass by returning a constant.
    for results in [Results::Custom, Results::Default, Results::Error] {
        // Make the same call on a bare mock and on a wrapped mock.
        let direct = Mock::new(method, results);
        let inner = Mock::new(method, results);
        let direct_result = run(fixture, Box::new(direct.clone()), commands.clone(), call).await;
        let wrapped = fixture.wrap(Box::new(inner.clone()));
        let wrapped_result = run(fixture, wrapped, commands.clone(), call).await;

        let direct_calls = direct.calls();
        let forwarded_calls = inner.calls();
        ensure!(
            !forwarded_calls.is_empty(),
            "`{method}` did not reach the inner state machine; the result was {wrapped_result:?}"
        );
        ensure!(
            forwarded_calls == direct_calls,
            "`{method}` was called with {direct_calls:?}, but forwarded {forwarded_calls:?}"
        );
        // A wrapper may add context to an error, so any two errors count as equal.
        ensure!(
            wrapped_result.as_ref().ok() == direct_result.as_ref().ok(),
            "`{method}` resulted in {wrapped_result:?} with the wrapper, and in {direct_result:?} \
             without it"
        );
    }
    PASSED
}

async fn run<T>(
    fixture: &dyn WrapperFixture,
    mut machine: Box<dyn StateMachine>,
    commands: Vec<Command>,
    call: Call<T>,
) -> Result<T, String> {
    machine.attach(fixture.runtime());
    let mut call = call(&mut *machine, commands);
    let result = poll_fn(|cx| NOW.scope(|| call.as_mut().poll(cx))).await;
    result.map_err(|error| Chain(&*error).to_string())
}

/// Returns a snapshot in the format of the wrapper, which may for example compress it.
async fn capture(machine: &mut dyn StateMachine) -> BoxResult<Vec<u8>> {
    let mut bytes = Vec::new();
    machine.snapshot().await?.write_to(&mut bytes).await?;
    Ok(bytes)
}

fn meta() -> SnapshotMeta {
    SnapshotMeta { log_id: AT, ..SnapshotMeta::default() }
}

/// The position of the calls, which is after all positions that the mock returns.
const AT: LogId = LogId { term: 2, index: 10 };
const NOW: LogTime = LogTime::from_nanos(1000);
