//! Defective sockets.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use async_trait::async_trait;
use futures::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufWriter};
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{BoxFuture, BoxStream, Listener, Net, Runtime, Stream, boxed_stream};
use kontiki_conformance::net::CASES;
use kontiki_conformance::{Fixture, NetFixture, Violation};

use super::assert_fails;
use crate::transports::run_in;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Defect {
    CloseEndsBothHalves,
    MixesConnections,
    HidesSelectedPort,
    HalfDuplex,
    HandshakeInAccept,
    LeaksListeners,
    LeaksStreams,
    ReordersVectoredWrites,
    CancelledAcceptLosesConnection,
    HidesErrorKind,
    SharesOneWaker,
    ReordersBytes,
    DiscardsWrites,
    IgnoresFlush,
}

/// The sockets of a simulated process, with a defect.
#[derive(Clone)]
struct DefectiveNet {
    defect: Defect,
    inner: Arc<dyn Net>,
    leaked: Arc<Mutex<Leaked>>,
}

#[derive(Default)]
struct Leaked {
    listeners: Vec<Box<dyn Listener>>,
    streams: Vec<BoxStream>,
    /// The last data written to any connection.
    last: Vec<u8>,
}

impl std::fmt::Debug for DefectiveNet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DefectiveNet({:?})", self.defect)
    }
}

impl DefectiveNet {
    fn error(&self, error: io::Error) -> io::Error {
        if self.defect == Defect::HidesErrorKind {
            io::Error::other("unknown error")
        } else {
            error
        }
    }
}

#[async_trait]
impl Net for DefectiveNet {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        let mut stream = self.inner.dial(address).await.map_err(|error| self.error(error))?;
        if self.defect == Defect::HandshakeInAccept {
            stream.read_exact(&mut [0]).await?;
            stream.write_all(b"!").await?;
        }
        if self.defect == Defect::IgnoresFlush {
            stream = boxed_stream(BufWriter::new(stream));
        }
        Ok(Box::new(DefectiveStream {
            net: self.clone(),
            stream: Some(stream),
            closed: false,
            last: Arc::default(),
        }))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        let listener = self.inner.listen(address).await.map_err(|error| self.error(error))?;
        let (net, waiting) = (self.clone(), AtomicBool::new(false));
        Ok(Box::new(DefectiveListener { net, listener: Some(listener), waiting }))
    }
}

struct DefectiveListener {
    net: DefectiveNet,
    listener: Option<Box<dyn Listener>>,
    /// `true` if an `accept` is pending or was cancelled.
    waiting: AtomicBool,
}

#[async_trait]
impl Listener for DefectiveListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        let listener = self.listener.as_mut().unwrap();
        let before = self.waiting.swap(true, Ordering::SeqCst);
        if before && self.net.defect == Defect::CancelledAcceptLosesConnection {
            // Loses the connection that the cancelled `accept` would have returned.
            drop(listener.accept().await?);
        }
        let mut accepted = listener.accept().await;
        if let (Ok((stream, _)), Defect::HandshakeInAccept) = (&mut accepted, self.net.defect) {
            stream.write_all(b"?").await?;
            stream.read_exact(&mut [0]).await?;
        }
        self.waiting.store(false, Ordering::SeqCst);
        accepted
    }

    fn local_address(&self) -> io::Result<String> {
        match self.net.defect {
            Defect::HidesSelectedPort => Ok("127.0.0.1:0".to_owned()),
            _ => self.listener.as_ref().unwrap().local_address(),
        }
    }
}

impl Drop for DefectiveListener {
    fn drop(&mut self) {
        if self.net.defect == Defect::LeaksListeners {
            self.net.leaked.lock().unwrap().listeners.extend(self.listener.take());
        }
    }
}

struct DefectiveStream {
    net: DefectiveNet,
    stream: Option<BoxStream>,
    closed: bool,
    last: Arc<LastWaker>,
}

/// The waker of the last poll, shared by both halves.
#[derive(Default)]
struct LastWaker(Mutex<Option<Waker>>);

impl Wake for LastWaker {
    fn wake(self: Arc<Self>) {
        let last = self.0.lock().unwrap().take();
        last.into_iter().for_each(Waker::wake);
    }
}

impl DefectiveStream {
    fn inner(&mut self) -> Pin<&mut BoxStream> {
        Pin::new(self.stream.as_mut().unwrap())
    }
}

impl DefectiveStream {
    fn waker(&self, cx: &Context<'_>) -> Waker {
        if self.net.defect != Defect::SharesOneWaker {
            return cx.waker().clone();
        }
        *self.last.0.lock().unwrap() = Some(cx.waker().clone());
        Waker::from(Arc::clone(&self.last))
    }
}

impl Drop for DefectiveStream {
    fn drop(&mut self) {
        if self.net.defect == Defect::LeaksStreams {
            self.net.leaked.lock().unwrap().streams.extend(self.stream.take());
        }
    }
}

impl AsyncRead for DefectiveStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match self.net.defect {
            Defect::CloseEndsBothHalves if self.closed => Poll::Ready(Ok(0)),
            Defect::HalfDuplex if !self.closed => Poll::Pending,
            _ => {
                let waker = self.waker(cx);
                self.inner().poll_read(&mut Context::from_waker(&waker), into)
            }
        }
    }
}

impl Stream for DefectiveStream {}

impl AsyncWrite for DefectiveStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.net.defect {
            Defect::MixesConnections => {
                let leaked = Arc::clone(&self.net.leaked);
                let mut leaked = leaked.lock().unwrap();
                let mut before = std::mem::replace(&mut leaked.last, bytes.to_vec());
                before.resize(bytes.len(), 0);
                self.inner().poll_write(cx, &before)
            }
            // Swaps two adjacent bytes.
            Defect::ReordersBytes if bytes.len() > 1 => {
                self.inner().poll_write(cx, &[bytes[1], bytes[0]])
            }
            Defect::DiscardsWrites => Poll::Ready(Ok(bytes.len())),
            _ => {
                let waker = self.waker(cx);
                self.inner().poll_write(&mut Context::from_waker(&waker), bytes)
            }
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut filled = buffers.iter().filter(|buffer| !buffer.is_empty());
        let buffer = match self.net.defect {
            Defect::ReordersVectoredWrites => filled.next_back(),
            _ => filled.next(),
        };
        self.poll_write(cx, buffer.map_or(&[], |buffer| &buffer[..]))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.net.defect {
            Defect::IgnoresFlush => Poll::Ready(Ok(())),
            _ => self.inner().poll_flush(cx),
        }
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.closed = true;
        self.inner().poll_close(cx)
    }
}

/// Uses virtual time, because some cases wait for their timeout.
struct DefectiveNetFixture(Sim, DefectiveNet);

impl Fixture for DefectiveNetFixture {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        run_in(&self.0, case)
    }
}

impl NetFixture for DefectiveNetFixture {
    fn net(&self) -> Arc<dyn Net> {
        Arc::new(self.1.clone())
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        self.0.process(1)
    }
}

fn with(defect: Defect) -> Arc<dyn NetFixture> {
    let sim = Sim::new(1);
    let inner = sim.process(1);
    Arc::new(DefectiveNetFixture(sim, DefectiveNet { defect, inner, leaked: Arc::default() }))
}

#[test]
fn each_defect_fails_the_matching_case() {
    for (defect, name, text) in [
        (Defect::CloseEndsBothHalves, "close_ends_only_the_write_half", "instead of the response"),
        (Defect::MixesConnections, "connections_are_isolated", "a connection returned"),
        (Defect::HidesSelectedPort, "port_0_selects_a_free_port", "the selected port"),
        (Defect::HalfDuplex, "both_directions_work_concurrently", "timeout after"),
        (Defect::LeaksListeners, "dropped_listener_frees_its_address", "dropped listener"),
        (Defect::LeaksStreams, "drop_closes_both_halves", "timeout after"),
        (Defect::ReordersVectoredWrites, "vectored_write_keeps_order", "arrived changed"),
        (Defect::CancelledAcceptLosesConnection, "cancelled_accept_loses_no_connection", ""),
        (
            Defect::HidesErrorKind,
            "dial_without_listener_is_refused",
            "instead of ConnectionRefused",
        ),
        (Defect::HidesErrorKind, "address_in_use_is_rejected", "instead of AddrInUse"),
        (Defect::SharesOneWaker, "each_half_wakes_its_own_task", "a pending read"),
        (Defect::ReordersBytes, "bytes_arrive_in_order", "arrived changed"),
        (Defect::DiscardsWrites, "unread_data_causes_backpressure", "never became pending"),
        (Defect::HandshakeInAccept, "silent_peer_does_not_block_accept", "`Listener::handshake`"),
        (Defect::IgnoresFlush, "flush_sends_buffered_data", "written and flushed"),
    ] {
        assert_fails(CASES, || with(defect), &[(name, text)]);
    }
}
