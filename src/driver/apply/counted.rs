//! Finds the size of a database without writing it to the disk, so that it can be streamed.

use std::task::{Context, Poll};

use async_trait::async_trait;
use futures::io::AsyncWrite;

use crate::driver::snapshots::checked_write::Inspect;
use crate::state::machine::{BoxError, Snapshot};

/// Uses up the last of several captures of the same state, so that the first one knows its size.
pub(super) fn with_counted_size(mut captures: Vec<Box<dyn Snapshot>>) -> Vec<Box<dyn Snapshot>> {
    let twin = captures.pop();
    let state = captures.remove(0);
    captures.insert(0, Box::new(Counted { state, twin }));
    captures
}

/// A capture can be written only once, so the bytes of its `twin` are counted instead.
struct Counted {
    state: Box<dyn Snapshot>,
    twin: Option<Box<dyn Snapshot>>,
}

#[async_trait]
impl Snapshot for Counted {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        self.state.write_to(sink).await
    }

    async fn size(&mut self) -> Result<Option<u64>, BoxError> {
        let twin = self.twin.take();
        match (self.state.size().await?, twin) {
            (None, Some(twin)) => count_bytes(twin).await.map(Some),
            (size, _) => Ok(size),
        }
    }
}

async fn count_bytes(state: Box<dyn Snapshot>) -> Result<u64, BoxError> {
    let mut total = 0;
    let mut pauses = Pauses::default();
    let mut sink = Inspect(|cx: &mut Context<'_>, bytes: &[u8]| {
        std::task::ready!(pauses.poll_before(cx, bytes.len()));
        total += bytes.len() as u64;
        Poll::Ready(Ok(bytes.len()))
    });

    state.write_to(&mut sink).await?;
    Ok(total)
}

/// Lets other tasks run while a large state is written to a sink that never has to wait.
#[derive(Default)]
pub(super) struct Pauses {
    bytes_since_pause: usize,
}

impl Pauses {
    /// Returns `Ready` if a write of this size may follow now.
    pub(super) fn poll_before(&mut self, cx: &Context<'_>, bytes: usize) -> Poll<()> {
        if self.bytes_since_pause >= YIELD_BYTES {
            self.bytes_since_pause = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.bytes_since_pause += bytes;
        Poll::Ready(())
    }
}

const YIELD_BYTES: usize = 256 << 10;
