//! The state machine of the cluster that all servers form. Its commands have no numbers, by which
//! the checker distinguishes commands.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, Cursor};
use kontiki::runtime::{ByteReader, Runtime};
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, Fingerprinter, Snapshot, StateMachine};

use crate::machine::{WatchedMachine, with_number};

/// Numbers the commands by their positions.
pub(super) struct Numbered(pub(super) WatchedMachine);

#[async_trait]
impl StateMachine for Numbered {
    fn attach(&mut self, runtime: Arc<dyn Runtime>) {
        self.0.attach(runtime);
    }

    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        self.0.apply(numbered(commands)).await
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> Result<(), BoxError> {
        self.0.apply_without_responses(numbered(commands)).await
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        self.0.snapshot().await
    }

    async fn restore(&mut self, meta: &SnapshotMeta, from: ByteReader) -> Result<(), BoxError> {
        // The host itself writes the catalog with which it cancels a move, so that has no head.
        let head = vec![0; if meta.system.is_empty() { self.0.head_bytes() } else { 0 }];
        self.0.restore(meta, Box::pin(Cursor::new(head).chain(from))).await
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }

    fn fingerprinter(&self) -> Option<Arc<dyn Fingerprinter>> {
        self.0.fingerprinter()
    }
}

fn numbered(mut commands: Vec<Command>) -> Vec<Command> {
    for command in &mut commands {
        command.data = with_number(command.log_id.index, &command.data, &[]);
    }
    commands
}
