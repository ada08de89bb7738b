//! A large state without any logic.

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, Snapshot, StateMachine};

/// A state machine of a given size. Commands do not change its state.
#[derive(Clone, Default)]
pub(crate) struct FixedState(Vec<Bytes>);

impl FixedState {
    pub(crate) fn new(megabytes: usize) -> Self {
        Self((0..megabytes).map(|n| vec![n as u8; MEGABYTE].into()).collect())
    }
}

#[async_trait]
impl StateMachine for FixedState {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(self.clone()))
    }

    async fn restore(&mut self, _: &SnapshotMeta, mut from: ByteReader) -> Result<(), BoxError> {
        self.0.clear();
        loop {
            let mut piece = Vec::new();
            (&mut from).take(MEGABYTE as u64).read_to_end(&mut piece).await?;
            if piece.is_empty() {
                return Ok(());
            }
            self.0.push(piece.into());
        }
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

#[async_trait]
impl Snapshot for FixedState {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        for piece in &self.0 {
            sink.write_all(piece).await?;
        }
        Ok(())
    }
}

const MEGABYTE: usize = 1_000_000;
