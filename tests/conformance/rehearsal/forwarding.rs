//! A rehearsal calls the same methods of a state machine as a server.

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::Cursor;
use kontiki::runtime::Smol;
use kontiki::wrapper::{self, Apply, Restore, Wrapper};
use kontiki::{BoxResult, LogId, NodeId, StateMachine, typed};
use kontiki_conformance::{Rehearsal, RehearsalError, Rehearsed};

use super::{Server, Stock, propose};

/// A new release that differs from the old one in one method.
#[derive(Clone, Copy, PartialEq)]
enum Release {
    DeclinesRestoreChecked,
    FailsIn(&'static str),
    HasExistingData,
    SkipsCommandsWithoutResponses,
    SkipsRestoreChecked,
}

impl Release {
    fn compare(self, server: &Server) -> Result<Rehearsed, RehearsalError> {
        let open = move || wrapper::machine(self, typed::machine(Stock::default()).0);
        server.compare(&Rehearsal::state_machine(Smol::new(), open, server.data()))
    }

    fn enter(self, method: &'static str) -> BoxResult<()> {
        if self == Self::FailsIn(method) {
            return Err(format!("{method} is broken").into());
        }
        Ok(())
    }
}

#[async_trait]
impl Wrapper for Release {
    async fn sync(&mut self, inner: &mut dyn StateMachine) -> BoxResult<LogId> {
        self.enter("sync")?;
        inner.sync().await
    }

    async fn claim(&mut self, inner: &mut dyn StateMachine, owner: NodeId) -> BoxResult<NodeId> {
        self.enter("claim")?;
        inner.claim(owner).await
    }

    async fn has_existing_data(&mut self, _: &mut dyn StateMachine) -> BoxResult<bool> {
        self.enter("has_existing_data")?;
        Ok(*self == Self::HasExistingData)
    }

    async fn apply(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Apply,
    ) -> BoxResult<Option<Vec<Bytes>>> {
        if *self == Self::SkipsCommandsWithoutResponses && !call.needs_responses() {
            return Ok(None);
        }
        call.forward(inner).await
    }

    async fn restore(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Restore<'_>,
    ) -> BoxResult<bool> {
        let is_checked = call.snapshot.is_none();
        match self {
            Self::DeclinesRestoreChecked if is_checked => Ok(false),
            Self::SkipsRestoreChecked if is_checked => Ok(true),
            _ => call.forward(inner).await,
        }
    }
}

#[test]
fn wrong_apply_without_responses_is_found() {
    let server = Server::with(&[("tea", 5)]);
    server.record().unwrap();

    let error = Release::SkipsCommandsWithoutResponses.compare(&server).unwrap_err();
    assert!(matches!(error, RehearsalError::DifferentState { commands: 1, .. }), "{error}");
    assert!(error.to_string().contains("`apply_without_responses`"), "{error}");
}

#[test]
fn wrong_restore_checked_is_found() {
    let server = Server::new();
    server.run_keeping(3, async |node| {
        propose(node, &[("tea", 1)]).await;
        let mut backup = Vec::new();
        node.raft().backup(&mut backup).await.unwrap();
        propose(node, &[("tea", 70)]).await;
        node.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap();
        propose(node, &[("tea", 500)]).await;
    });
    let recorded = server.record().unwrap();

    let error = Release::SkipsRestoreChecked.compare(&server).unwrap_err();
    assert!(matches!(error, RehearsalError::DifferentState { commands: 0, .. }), "{error}");
    assert!(error.to_string().contains("`restore_checked`"), "{error}");

    // A state machine need not keep the checked state.
    assert_eq!(Release::DeclinesRestoreChecked.compare(&server).unwrap(), recorded);
}

#[test]
fn failure_at_the_start_of_a_node_is_found() {
    let server = Server::with(&[("tea", 5)]);
    server.record().unwrap();

    for method in ["claim", "has_existing_data", "sync"] {
        let error = Release::FailsIn(method).compare(&server).unwrap_err();
        assert!(format!("{error:?}").contains(&format!("{method} is broken")), "{error:?}");
    }
}

#[test]
fn initial_data_of_a_new_state_machine_is_replaced() {
    let server = Server::with(&[("tea", 5)]);
    let recorded = server.record().unwrap();

    assert_eq!(Release::HasExistingData.compare(&server).unwrap(), recorded);
}
