//! A state machine that accepts every command and every snapshot.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::AsyncWrite;
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, Companion, Snapshot, StateMachine};

use crate::features::companions::PlainCompanion;

/// A state machine without state.
#[derive(Clone, Copy)]
pub(crate) struct Stateless {
    pub(crate) has_companion: bool,
}

#[async_trait]
impl StateMachine for Stateless {
    fn keeps_commands(&self) -> bool {
        false
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    fn companion(&self) -> Option<Arc<dyn Companion>> {
        self.has_companion.then(|| Arc::new(PlainCompanion) as _)
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.apply(commands).await
    }

    async fn apply_without_responses(&mut self, _: Vec<Command>) -> Result<(), BoxError> {
        Ok(())
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(*self))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }
}

#[async_trait]
impl Snapshot for Stateless {
    async fn write_to(
        self: Box<Self>,
        _: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(())
    }
}
