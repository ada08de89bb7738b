use std::task::{Context, Poll};
use std::{io, net::Shutdown, pin::Pin};

use async_std::io::{Read, Write};
use async_std::os::unix::net::UnixStream;

/// A stream of async-std whose `poll_close` closes the writing direction.
pub struct Closing(pub UnixStream);

impl Read for Closing {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context, to: &mut [u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut &self.0).poll_read(cx, to)
    }
}

impl Write for Closing {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut &self.0).poll_write(cx, data)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut &self.0).poll_flush(cx)
    }

    fn poll_close(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        match self.0.shutdown(Shutdown::Write) {
            // The peer has closed the connection first.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Poll::Ready(Ok(())),
            result => Poll::Ready(result),
        }
    }
}
