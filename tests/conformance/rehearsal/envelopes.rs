//! Data with envelopes.

use std::fs;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::{ByteReader, Smol};
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxResult, Command, Companion, Peers, Snapshot, StartError, StateMachine, typed};
use kontiki_conformance::{Rehearsal, RehearsalError};

use super::{Server, Stock};

/// A release without a state, which has this response to each envelope.
#[derive(Clone, Copy, Debug)]
struct Release(&'static str);

#[async_trait]
impl StateMachine for Release {
    fn companion(&self) -> Option<Arc<dyn Companion>> {
        Some(Arc::new(*self))
    }

    async fn apply(&mut self, _: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        Err("all commands after the snapshot are envelopes".into())
    }

    async fn apply_envelopes(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        Ok(vec![self.0.into(); commands.len()])
    }

    async fn snapshot(&mut self) -> BoxResult<Box<dyn Snapshot>> {
        typed::machine(Stock::default()).0.snapshot().await
    }

    async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> BoxResult<()> {
        Ok(())
    }

    async fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(false)
    }
}

impl Companion for Release {
    fn start(&self, _: Peers) {
        panic!("a rehearsal must not start the tasks of a companion");
    }

    fn wrap(&self, _: &[u8]) -> BoxResult<Bytes> {
        Err("a rehearsal must not propose commands".into())
    }

    fn respond(&self, _: &[u8]) -> Option<Bytes> {
        None
    }

    fn has_imported_state(&self) -> bool {
        false
    }
}

#[test]
fn envelopes_are_rehearsed() {
    let server = Server::new();
    let data = concat!(env!("CARGO_MANIFEST_DIR"), "/tools/released/data/version-7");
    for store in ["log", "snapshots"] {
        fs::create_dir_all(server.data().join(store)).unwrap();
        for file in fs::read_dir(format!("{data}/{store}")).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), server.data().join(store).join(file.file_name())).unwrap();
        }
    }
    let error = server.record().unwrap_err();
    assert!(matches!(error, RehearsalError::Start(StartError::UnsupportedVersion(_))), "{error}");

    let release = |text| {
        Rehearsal::state_machine(Smol::new(), move || Box::new(Release(text)), server.data())
    };
    let recorded = smol::block_on(release("old").record(server.recording())).unwrap();
    assert_eq!(recorded.commands, 5);
    assert_eq!(server.compare(&release("old")).unwrap(), recorded);
    let error = server.compare(&release("new")).unwrap_err();
    assert!(matches!(error, RehearsalError::DifferentResponse { .. }), "{error}");
}
