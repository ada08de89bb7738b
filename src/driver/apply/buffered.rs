//! Encodes a state in memory once, so that it can be streamed without a file.
//!
//! A stream announces its size, and a backup also its hash. Several captures would need more
//! memory, and their bytes may differ, for example in the order of a `HashMap`.

use std::sync::Arc;
use std::task::{Context, Poll};

use async_trait::async_trait;
use futures::io::{AsyncWrite, AsyncWriteExt as _};
use futures::lock::Mutex;

use super::counted::Pauses;
use crate::driver::snapshots::checked_write::Inspect;
use crate::state::machine::{BoxError, Snapshot};

/// Returns `copies` captures that write the same bytes.
pub(super) fn buffered_copies(state: Box<dyn Snapshot>, copies: usize) -> Vec<Box<dyn Snapshot>> {
    let content = Arc::new(Mutex::new(Content { state: Some(state), chunks: None }));
    (0..copies).map(|_| Box::new(Buffered(Arc::clone(&content))) as _).collect()
}

struct Buffered(Arc<Mutex<Content>>);

/// The first use of any copy encodes `state`.
struct Content {
    state: Option<Box<dyn Snapshot>>,
    chunks: Option<Arc<Vec<Vec<u8>>>>,
}

impl Buffered {
    async fn chunks(&self) -> Result<Arc<Vec<Vec<u8>>>, BoxError> {
        let mut content = self.0.lock().await;
        if let Some(state) = content.state.take() {
            content.chunks = Some(Arc::new(encode(state).await?));
        }
        content.chunks.clone().ok_or_else(|| "the state could not be encoded".into())
    }
}

#[async_trait]
impl Snapshot for Buffered {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        for chunk in self.chunks().await?.iter() {
            sink.write_all(chunk).await?;
        }
        Ok(())
    }

    async fn size(&mut self) -> Result<Option<u64>, BoxError> {
        Ok(Some(self.chunks().await?.iter().map(|chunk| chunk.len() as u64).sum()))
    }
}

/// Returns the bytes of a state in chunks. One growing buffer would need up to twice the memory.
async fn encode(state: Box<dyn Snapshot>) -> Result<Vec<Vec<u8>>, BoxError> {
    let mut chunks: Vec<Vec<u8>> = Vec::new();
    let mut pauses = Pauses::default();
    let mut sink = Inspect(|cx: &mut Context<'_>, bytes: &[u8]| {
        std::task::ready!(pauses.poll_before(cx, bytes.len()));
        match chunks.last_mut() {
            Some(last) if last.len() + bytes.len() <= CHUNK_BYTES => last.extend_from_slice(bytes),
            _ => chunks.push(bytes.to_vec()),
        }
        Poll::Ready(Ok(bytes.len()))
    });

    state.write_to(&mut sink).await?;
    Ok(chunks)
}

const CHUNK_BYTES: usize = 16 << 10;
