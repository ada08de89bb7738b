//! A connection of smol that needs fewer system calls.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::io::{AsyncRead, AsyncWrite};
use smol::Async;
use smol::net::TcpStream;

use super::Stream;
use super::net::StreamAdapter;

/// Waits for the next data after a read that did not fill the buffer. smol alone would first make
/// another attempt, which is a system call for each message. tokio avoids it in the same way.
pub(super) struct SmolStream {
    stream: TcpStream,
    /// The socket of `stream`.
    socket: Arc<Async<std::net::TcpStream>>,
    /// The last read has taken all data that had arrived.
    is_drained: bool,
}

impl SmolStream {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self { socket: stream.clone().into(), stream, is_drained: false }
    }
}

impl StreamAdapter for SmolStream {
    fn connection(&mut self) -> Pin<&mut (impl AsyncRead + AsyncWrite)> {
        Pin::new(&mut self.stream)
    }

    fn set_max_unacknowledged(&self, limit: Duration) {
        self.stream.set_max_unacknowledged(limit);
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<io::Result<usize>> {
        if self.is_drained {
            self.is_drained = false;

            // An old event may be reported first. The socket wakes the task also if data has
            // arrived in the meantime, and the next call makes an attempt.
            while self.socket.poll_readable(cx)?.is_ready() {}
            return Poll::Pending;
        }

        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, into))?;
        self.is_drained = (1..into.len()).contains(&read);
        Poll::Ready(Ok(read))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use futures::io::AsyncReadExt as _;

    use super::*;
    use crate::runtime::net::Adapted;

    /// The peer sends before, between and after the reads, and then closes the connection.
    #[test]
    fn reads_after_short_ones_miss_no_data() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        smol::block_on(async {
            let mut stream = Adapted(SmolStream::new(TcpStream::connect(address).await.unwrap()));
            let (mut peer, _) = listener.accept().unwrap();
            let mut into = [0; 8];
            for _ in 0..100 {
                peer.write_all(b"abc").unwrap();
                assert_eq!(stream.read(&mut into).await.unwrap(), 3);
                peer.write_all(b"defgh").unwrap();
                assert_eq!(stream.read(&mut into[..4]).await.unwrap(), 4);
                assert_eq!(stream.read(&mut into[..4]).await.unwrap(), 1);
            }
            drop(peer);
            assert_eq!(stream.read(&mut into).await.unwrap(), 0);
        });
    }
}
