//! One end of a streaming call, as a connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::channel::mpsc;
use futures::{Sink, Stream, StreamExt as _};
use kontiki::runtime::BoxStream;
use kontiki_transport_tcp::message_stream;
use tonic::{Code, Status};

/// Returns the two ends of the queue for the messages that one end of a call sends. It holds two
/// messages, so that the flow control of HTTP/2 reaches the transport.
pub(crate) fn queue() -> (mpsc::Sender<Bytes>, mpsc::Receiver<Bytes>) {
    mpsc::channel(1)
}

/// Combines both directions of a call.
pub(crate) fn connection(
    incoming: impl Stream<Item = Result<Bytes, Status>> + Send + Unpin + 'static,
    outgoing: mpsc::Sender<Bytes>,
) -> BoxStream {
    message_stream(Call { incoming, outgoing })
}

/// Converts the status of a failed call. The transport warns of the kinds that a retry cannot fix.
pub(crate) fn failure(status: Status) -> io::Error {
    let (kind, advice) = match status.code() {
        Code::PermissionDenied | Code::Unauthenticated => {
            (io::ErrorKind::PermissionDenied, "; pass credentials with `Grpc::interceptor`")
        }
        Code::Unimplemented => {
            (io::ErrorKind::Unsupported, "; add `Grpc::service` to the server at this address")
        }
        _ => (io::ErrorKind::ConnectionAborted, ""),
    };

    let code = status.code();
    let message = status.message();
    io::Error::new(kind, format!("the call failed with {code:?} {message:?}{advice}"))
}

struct Call<S> {
    incoming: S,
    outgoing: mpsc::Sender<Bytes>,
}

impl<S: Stream<Item = Result<Bytes, Status>> + Unpin> Stream for Call<S> {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.incoming.poll_next_unpin(cx).map_err(failure)
    }
}

impl<S: Unpin> Sink<Bytes> for Call<S> {
    type Error = io::Error;

    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.poll_ready(cx).map_err(ended)
    }

    fn start_send(mut self: Pin<&mut Self>, message: Bytes) -> io::Result<()> {
        self.outgoing.start_send(message).map_err(ended)
    }

    /// The task of the HTTP/2 connection sends all queued messages by itself.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.outgoing.disconnect();
        Poll::Ready(Ok(()))
    }
}

fn ended(_: mpsc::SendError) -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the call has ended")
}
