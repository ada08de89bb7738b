//! Writes a state that a quorum has outvoted to a file, before another one replaces it. It shows
//! the cause, and it may be the only right one if the quorum shares a fault.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::future::join;

use crate::common::error_chain::Chain;
use crate::driver::apply::applier::Applier;
use crate::driver::features::events::ComparisonEvent;
use crate::driver::shared::SharedNode;
use crate::driver::snapshots::checked_write::{Inspect, write_checked};
use crate::runtime::{FileId, FileOp, Files, OpenMode};
use crate::state::machine::{BoxError, Snapshot};

impl Applier {
    /// Starts to write the state that the comparison `since` has outvoted. A failure does not
    /// prevent the healing: a corrupt database or a small disk would keep this server unavailable.
    pub(crate) async fn keep_outvoted_state(&mut self, since: u64) {
        let state = self.capture_machine().await;
        let directory = self.node.directory.clone();
        let shared = Arc::clone(&self.node.shared);

        self.node.spawn_job(async move {
            let prefix = format!("diverged-{}-", shared.local().group);
            let kept = async {
                let directory = directory.ok_or("the server has no data directory")?.open()?;
                let name = format!("{prefix}{since}");
                replace_files(&*directory, &prefix, &name, state?, &shared).await?;
                Ok::<_, BoxError>(name)
            };

            match kept.await {
                Ok(file) => tracing::warn!(file, "the outvoted state is in the data directory"),
                Err(error) => {
                    tracing::warn!(error = %Chain(&*error), "the outvoted state cannot be kept");
                }
            }
            ComparisonEvent::StateKept.into()
        });
    }
}

/// Writes `state` to the file `name`, in place of the other files whose names have the `prefix`.
async fn replace_files(
    directory: &dyn Files,
    prefix: &str,
    name: &str,
    state: Box<dyn Snapshot>,
    shared: &SharedNode,
) -> Result<(), BoxError> {
    let listed = directory.list().await?.into_iter().map(|(name, _)| name);
    let old_names: Vec<String> = listed.filter(|old| old.starts_with(prefix)).collect();
    // After a restart, the state may no longer be the one that was outvoted.
    if old_names.iter().any(|old| old == name) {
        return Ok(());
    }
    for old in old_names {
        directory.discard(&old).await?;
    }

    let temporary = format!("{prefix}tmp");
    let file = directory.open(&temporary, OpenMode::Create).await?;
    let written = write(directory, file, state, shared).await;
    directory.close(file);
    if written.is_err() {
        let _ = directory.discard(&temporary).await;
        return written;
    }

    let rename = FileOp::Rename { from: temporary, to: name.to_owned() };
    Ok(directory.run(vec![rename, FileOp::SyncDir]).await?)
}

/// Writes and fsyncs a captured state.
async fn write(
    directory: &dyn Files,
    file: FileId,
    state: Box<dyn Snapshot>,
    shared: &SharedNode,
) -> Result<(), BoxError> {
    let (mut sender, chunks) = mpsc::channel(MAX_CHUNKS);
    let produce = async move {
        let mut sink = Inspect(move |cx: &mut std::task::Context<'_>, chunk: &[u8]| {
            sender.poll_ready(cx).map(|ready| {
                let chunk = Bytes::copy_from_slice(&chunk[..chunk.len().min(CHUNK_BYTES)]);
                let len = chunk.len();
                ready.and_then(|()| sender.start_send(chunk)).map_err(io::Error::other)?;
                Ok(len)
            })
        });
        write_checked(state, &mut sink, None).await
    };

    let (stored, produced) = join(store(directory, file, chunks, shared), produce).await;
    stored?;
    produced?;
    Ok(directory.run(vec![FileOp::SyncData { file }]).await?)
}

/// Appends `chunks` to a file, while the disk keeps room for the log and for the leader's state.
async fn store(
    directory: &dyn Files,
    file: FileId,
    chunks: mpsc::Receiver<Bytes>,
    shared: &SharedNode,
) -> Result<(), BoxError> {
    let mut batches = chunks.ready_chunks(MAX_CHUNKS);
    let mut at = 0;
    while let Some(parts) = batches.next().await {
        if let Some(reason) = shared.stop_reason() {
            return Err(reason.into());
        }

        // The leader's state arrives in a file, from which a database then makes its own copy.
        let end = at + parts.iter().map(|part| part.len() as u64).sum::<u64>();
        if directory.free_bytes().await.is_some_and(|free| free < 3 * end) {
            return Err("the disk needs its space for the state of the leader".into());
        }
        directory.run(vec![FileOp::Write { file, at, parts }]).await?;
        at = end;
    }
    Ok(())
}

const CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of chunks that wait for the disk.
const MAX_CHUNKS: usize = 16;
