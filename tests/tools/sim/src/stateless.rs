//! A state machine that accepts every command and every snapshot.

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::AsyncWrite;
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, Snapshot, StateMachine};

/// A state machine without state.
pub(crate) struct Stateless;

#[async_trait]
impl StateMachine for Stateless {
    fn keeps_commands(&self) -> bool {
        false
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn apply_without_responses(&mut self, _: Vec<Command>) -> Result<(), BoxError> {
        Ok(())
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(Self))
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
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
