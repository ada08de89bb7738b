//! Reads a backup without a cluster.

use std::io;

use futures::stream::{self, TryStreamExt as _};

use crate::backup::ArchiveError;
use crate::backup::archive::ArchiveReader;
use crate::driver::read_sessions;
use crate::runtime::ByteReader;

/// Returns the state in a backup, as the state machine has written it. The checksum is at the end,
/// so the state is valid only if it is read completely without an error.
///
/// # Errors
///
/// Returns an error if the beginning of the backup is invalid or cannot be read.
pub async fn backup_state(backup: ByteReader) -> Result<ByteReader, ArchiveError> {
    let backup = ArchiveReader::new(backup).await?;
    backup.version()?;

    let next = |mut backup: ArchiveReader| async move {
        let bytes = backup.next().await.map_err(io::Error::other)?;
        Ok::<_, io::Error>(bytes.map(|bytes| (bytes, backup)))
    };
    let parts = Box::pin(stream::try_unfold(backup, next));
    let mut state: ByteReader = Box::pin(parts.into_async_read());

    // Skip the sessions, which precede the state.
    read_sessions(&mut state).await?;
    Ok(state)
}
