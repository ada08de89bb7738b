//! Writes frames to an outgoing connection, in pieces that its network accepts.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::io::AsyncWriteExt as _;
use kontiki::Chain;
use kontiki::runtime::{BoxStream, Runtime};
use kontiki::transport::Peer;

use crate::machines::Machine;
use crate::pieces::PieceSizes;
use crate::signal::timeout;
use crate::{Shared, lock};

pub(crate) struct Writer<'a> {
    pub(crate) runtime: &'a Arc<dyn Runtime>,
    pub(crate) stream: &'a mut BoxStream,
    /// The maximum time without progress.
    pub(crate) stall_timeout: Duration,
    /// The maximum size of one write.
    pub(crate) max_bytes: usize,
    pub(crate) sizes: &'a mut PieceSizes,
}

impl Writer<'_> {
    /// Writes and flushes `parts`.
    pub(crate) async fn write(&mut self, parts: &[Bytes]) -> io::Result<()> {
        let mut slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            let next = &rest[..rest.len().min(MAX_SLICES)];
            let written = if self.max_bytes == usize::MAX {
                self.write_once(next).await?
            } else {
                self.write_piece(next).await?
            };
            IoSlice::advance_slices(&mut rest, written);
        }

        // An encrypted connection may still have all the data in its buffer.
        self.flush().await
    }

    /// Writes at most `max_bytes` of `slices`, and flushes them, so that no buffer joins them with
    /// the next piece. Returns the number of written bytes.
    async fn write_piece(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut piece = Vec::new();
        let mut room = self.max_bytes;
        for slice in slices {
            let len = slice.len().min(room);
            piece.push(IoSlice::new(&slice[..len]));
            room -= len;
        }

        let written = self.write_once(&piece).await?;
        self.flush().await?;
        Ok(written)
    }

    async fn write_once(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let writing = self.stream.write_vectored(slices);
        let result = timeout(self.runtime, self.stall_timeout, writing).await;
        match result.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into())) {
            Ok(0) => Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                self.sizes.handle_write(written);
                Ok(written)
            }
            Err(error) => {
                // The error concerns an earlier write that is still unconfirmed, or else this one.
                if self.sizes.unconfirmed().is_none() {
                    self.sizes.handle_write(slices.iter().map(|slice| slice.len()).sum());
                }
                Err(error)
            }
        }
    }

    async fn flush(&mut self) -> io::Result<()> {
        let flushed = timeout(self.runtime, self.stall_timeout, self.stream.flush()).await;
        flushed.unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()))
    }
}

/// Records that a connection with writes of these `sizes` has ended, which may make the next writes
/// to that peer smaller.
pub(crate) fn report_loss(
    shared: &Shared,
    peer: &Peer,
    machine: &Machine,
    sizes: &PieceSizes,
    error: &io::Error,
) {
    let lowered = lock(&machine.piece_limit).handle_loss(sizes, shared.runtime.now());
    if let Some(max_bytes) = lowered
        && shared.may_warn("large writes")
    {
        tracing::warn!(
            peer = peer.address,
            error = Chain(error).to_string(),
            "connections end after large writes, so this server sends at most {max_bytes} bytes \
             at once; if a proxy or a broker limits the size of messages, raise that limit"
        );
    }
}

/// The maximum number of buffers in one write.
const MAX_SLICES: usize = 64;
