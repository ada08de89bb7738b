//! A reader that holds a resource until it is dropped.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::io::AsyncRead;

use crate::runtime::ByteReader;

/// Reads from `reader`. The guard is dropped after the reader.
pub(super) struct GuardedReader<G> {
    pub(super) reader: ByteReader,
    pub(super) _guard: G,
}

impl<G: Unpin> AsyncRead for GuardedReader<G> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        self.reader.as_mut().poll_read(cx, into)
    }
}
