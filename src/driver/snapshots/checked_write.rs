//! Writes a state, and decodes it at the same time.
//!
//! A snapshot that cannot be read back would be the only copy of the state after the log is
//! compacted.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::channel::mpsc;
use futures::future::try_join;
use futures::io::AsyncWrite;

use crate::common::error_chain::Chain;
use crate::driver::jobs::call_application;
use crate::runtime::ByteReader;
use crate::state::machine::{Decoder, Snapshot};

/// Writes `state` to `sink`. Returns the reason if this fails, or if `decoder` does not accept what
/// was written.
pub(crate) async fn write_checked(
    state: Box<dyn Snapshot>,
    sink: &mut (dyn AsyncWrite + Send + Unpin),
    decoder: Option<Arc<dyn Decoder>>,
) -> Result<(), String> {
    let Some(decoder) = decoder else {
        let written = call_application(state.write_to(sink)).await;
        return written.map_err(|error| Chain(&*error).to_string());
    };

    // The decoder reads a copy of each chunk while the state machine writes.
    let (copies, received) = mpsc::channel(MAX_CHUNKS);
    let write = async move {
        let mut tee = Tee { sink, copies: Some(copies) };
        let written = call_application(state.write_to(&mut tee)).await;
        written.map_err(|error| Chain(&*error).to_string())
    };
    let decode = check(&*decoder, Box::pin(received.into_async_read()));
    try_join(write, decode).await?;
    Ok(())
}

/// Returns the reason if `decoder` does not accept this state.
pub(super) async fn check(decoder: &dyn Decoder, state: ByteReader) -> Result<(), String> {
    let checked = call_application(decoder.check_snapshot(state)).await;
    checked.map_err(|error| format!("the state cannot be read back: {}", Chain(&*error)))
}

/// Copies everything that is written to a sink.
struct Tee<'a> {
    sink: &'a mut (dyn AsyncWrite + Send + Unpin),
    /// `None` after the decoder has stopped to read. Its result shows whether it has failed.
    copies: Option<mpsc::Sender<io::Result<Bytes>>>,
}

impl AsyncWrite for Tee<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Wait until the decoder has room for another chunk.
        if let Some(copies) = &mut self.copies
            && ready!(copies.poll_ready(cx)).is_err()
        {
            self.copies = None;
        }

        let written = ready!(Pin::new(&mut *self.sink).poll_write(cx, bytes))?;
        if let Some(copies) = &mut self.copies {
            // There is space. If the decoder has stopped since, the next call notices it.
            let _ = copies.start_send(Ok(Bytes::copy_from_slice(&bytes[..written])));
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.sink).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.sink).poll_close(cx)
    }
}

/// A sink that stores nothing. It passes everything that is written to a function, which returns
/// the result of the write.
pub(crate) struct Inspect<F>(pub(crate) F);

impl<F> AsyncWrite for Inspect<F>
where
    F: FnMut(&mut Context<'_>, &[u8]) -> Poll<io::Result<usize>> + Unpin,
{
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        (self.0)(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The maximum number of written chunks that the decoder has not read yet. The writer then waits.
const MAX_CHUNKS: usize = 16;
