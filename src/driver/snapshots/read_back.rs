//! Decodes a snapshot that is written, but not yet committed.
//!
//! A snapshot that cannot be read back would be the only copy of the state after the log is
//! compacted. The check precedes the commit, so that no restart can find such a snapshot.

use std::io;
use std::pin::pin;

use futures::channel::mpsc;
use futures::future::{Either, select};
use futures::io::AsyncReadExt as _;
use futures::{SinkExt as _, TryStreamExt as _};

use super::checked_write::check;
use super::results::SaveError;
use crate::driver::shared::SharedNode;
use crate::runtime::ByteReader;
use crate::state::machine::Decoder;
use crate::storage::StorageError;

/// Returns an error if `state` cannot be read, or if `decoder` does not accept it.
pub(super) async fn check_written(
    state: ByteReader,
    decoder: &dyn Decoder,
    shared: &SharedNode,
) -> Result<(), SaveError> {
    // The decoder never sees an error of the store, which it would report as a fault of the state.
    // A faulty state stops all commands when the log is full, but one faulty disk does not.
    let (mut chunks, received) = mpsc::channel(0);
    let checking = pin!(check(decoder, Box::pin(received.into_async_read())));

    // Feed the decoder until the state ends, or until the decoder returns early.
    let checked = match select(pin!(copy(state, &mut chunks, shared)), checking).await {
        Either::Left((copied, checking)) => {
            copied.map_err(StorageError::io("checking a snapshot"))?;
            checking.await
        }
        Either::Right((checked, _)) => checked,
    };
    checked.map_err(SaveError::State)
}

/// Feeds a written snapshot to the decoder that verifies it, until the snapshot ends or the decoder
/// stops reading.
async fn copy(
    mut snapshot: ByteReader,
    to_decoder: &mut mpsc::Sender<io::Result<Vec<u8>>>,
    shared: &SharedNode,
) -> io::Result<()> {
    loop {
        // A shutdown does not wait for the check of a large state.
        if shared.stop_reason().is_some() {
            return Err(io::Error::other("the node is shutting down"));
        }

        let mut chunk = vec![0; CHUNK_BYTES];
        let len = shared.watch_store(snapshot.read(&mut chunk)).await?;
        if len == 0 {
            break;
        }

        chunk.truncate(len);
        let sent = to_decoder.send(Ok(chunk)).await;
        if sent.is_err() {
            // The decoder has stopped reading.
            break;
        }
    }

    to_decoder.close_channel();
    Ok(())
}

const CHUNK_BYTES: usize = 64 << 10;
