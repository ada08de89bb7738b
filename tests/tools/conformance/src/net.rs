//! Tests for [`Net`]: sockets.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{Either, join, select};
use futures::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf,
};
use kontiki::runtime::{BoxStream, Listener, Net, Runtime};

use super::{
    CASE_TIMEOUT, CaseResult, Fixture, PASSED, Required as _, Violation, pattern, read_all,
    with_timeout,
};

mod closing;

use self::closing::close_ends_only_the_write_half;
pub(crate) use self::closing::detect_missing_close;

/// Creates the sockets under test.
pub trait NetFixture: Fixture {
    /// Returns the sockets.
    fn net(&self) -> Arc<dyn Net>;

    /// Returns a runtime for the tasks and timeouts of the tests.
    fn runtime(&self) -> Arc<dyn Runtime>;

    /// Returns an address to listen on. The system must select a free port each time.
    fn listen_address(&self) -> String {
        "127.0.0.1:0".to_owned()
    }
}

suite! {
    ($)
    /// Creates a test for each requirement of [`Net`](kontiki::runtime::Net). Takes an expression
    /// that returns a [`NetFixture`](crate::NetFixture).
    net_tests, net, NetFixture;

    self {
        /// Data may be buffered until `poll_flush`. It then arrives without any further call.
        flush_sends_buffered_data,
        /// Data arrives unchanged and in order, in both directions.
        bytes_arrive_in_order,
        /// Both directions of a connection work at the same time.
        both_directions_work_concurrently,
        /// Two tasks can wait for the two halves of a connection, and each half wakes its own task.
        each_half_wakes_its_own_task,
        /// A vectored write writes its buffers in order.
        vectored_write_keeps_order,
        /// `poll_close` closes only the write half. The peer reads all data and the end of the
        /// stream, and can still respond.
        close_ends_only_the_write_half,
        /// Dropping a connection closes both halves. The peer detects this when it reads or writes.
        drop_closes_both_halves,
        /// Writes become pending if the peer does not read, and continue when it does.
        unread_data_causes_backpressure,
        /// Port 0 selects a free port, a different one each time, and `local_address` returns it.
        port_0_selects_a_free_port,
        /// Listening on an address in use fails with `AddrInUse`.
        address_in_use_is_rejected,
        /// Dialing an address without a listener fails with `ConnectionRefused`.
        dial_without_listener_is_refused,
        /// Dropping a listener frees its address, even if an `accept` was pending.
        dropped_listener_frees_its_address,
        /// Dropping the future of `accept` does not lose a connection.
        cancelled_accept_loses_no_connection,
        /// A peer that connects and stays silent does not block others. `accept` must not wait for
        /// data: perform a handshake in `Listener::handshake`.
        silent_peer_does_not_block_accept,
        /// 100 connections can be open at the same time, and data never moves from one to another.
        connections_are_isolated,
    }
}

async fn execute(
    fixture: Arc<dyn NetFixture>,
    case: impl Future<Output = CaseResult>,
) -> CaseResult {
    with_timeout(&*fixture.runtime(), CASE_TIMEOUT, "the end of the case", case).await?
}

async fn flush_sends_buffered_data(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let (mut near, mut far) = pair(&fixture).await?;
    let both = async {
        transfer(&mut near, &mut far, 1).await?;
        transfer(&mut far, &mut near, 1).await
    };
    let what = "a byte that was written and flushed";
    with_timeout(&*fixture.runtime(), STEP_TIMEOUT, what, both).await?.and(PASSED)
}

async fn bytes_arrive_in_order(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let (mut near, mut far) = pair(&fixture).await?;
    for len in [1, 10, 1_000, 20_000] {
        transfer(&mut near, &mut far, len).await?;
        transfer(&mut far, &mut near, len).await?;
    }
    PASSED
}

async fn transfer(from: &mut BoxStream, to: &mut BoxStream, len: usize) -> Result<(), Violation> {
    let sent = pattern(1, len);
    send(from, &sent).await.required("a write")?;
    let mut received = vec![0; len];
    to.read_exact(&mut received).await.required("a read")?;
    ensure!(received == sent, "{len} bytes arrived changed");
    Ok(())
}

async fn both_directions_work_concurrently(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let stream = dial(&fixture, &echo_server(&fixture).await?).await?;
    let (mut reading, mut writing) = stream.split();

    // The data does not fit in the socket buffers, so the test must read and write concurrently.
    let sent = pattern(1, 4 << 20);
    let write = async {
        writing.write_all(&sent).await?;
        send_end_marker(&mut writing).await
    };
    let (written, received) = join(write, read_to_marker(&mut reading, sent.len())).await;

    written.required("writing while reading")?;
    let received = received.required("reading while writing")?;
    ensure!(received.len() <= sent.len(), "more data was received than sent");
    ensure!(received == sent, "the received data differs from the sent data");
    PASSED
}

/// Sends all data back, until the peer closes its half.
async fn echo(mut stream: BoxStream) -> io::Result<()> {
    let mut chunk = vec![0; 16 << 10];
    loop {
        match stream.read(&mut chunk).await? {
            0 => return stream.close().await,
            read => send(&mut stream, &chunk[..read]).await?,
        }
    }
}

/// Starts a server that runs [`echo`] for each connection. Returns its address.
async fn echo_server(fixture: &Arc<dyn NetFixture>) -> Result<String, Violation> {
    let (mut listener, address) = listen(fixture).await?;
    let runtime = fixture.runtime();
    fixture.runtime().spawn(Box::pin(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let handshake = listener.handshake(stream);
            // The other end reports errors.
            runtime.spawn(Box::pin(async { echo(handshake.await?).await }.map(drop)));
        }
    }));
    Ok(address)
}

async fn each_half_wakes_its_own_task(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let runtime = &*fixture.runtime();
    for reader_first in [true, false] {
        let (near, mut far) = pair(&fixture).await?;
        let (reading, writing) = near.split();
        let (reader, writer) = if reader_first {
            let reader = waiting_reader(runtime, reading).await;
            (reader, waiting_writer(runtime, writing).await)
        } else {
            let writer = waiting_writer(runtime, writing).await;
            (waiting_reader(runtime, reading).await, writer)
        };

        // Unblock the writer, and then the reader.
        with_timeout(runtime, CASE_TIMEOUT / 3, PENDING_WRITE, read_until(&mut far, writer))
            .await??;
        send(&mut far, b"x").await.required("a write")?;
        let read = with_timeout(runtime, CASE_TIMEOUT / 3, PENDING_READ, reader).await?;
        read.required("waiting for a reading task")?.required("a read")?;
    }
    PASSED
}

const PENDING_WRITE: &str = "a pending write while another task waits to read";
const PENDING_READ: &str = "a pending read while another task waits to write";

/// Reads until the pending write of the other end completes.
async fn read_until(
    far: &mut BoxStream,
    writer: oneshot::Receiver<io::Result<usize>>,
) -> Result<(), Violation> {
    let mut sink = futures::io::sink();
    match select(pin!(futures::io::copy(far, &mut sink)), writer).await {
        Either::Left((read, _)) => {
            read.required("a read")?;
            Err(Violation::new("a connection ended although both ends are open"))
        }
        Either::Right((wrote, _)) => {
            wrote.required("waiting for a writing task")?.required("a write").map(drop)
        }
    }
}

/// Spawns a task that reads one byte. Returns when its read is pending.
async fn waiting_reader(
    runtime: &dyn Runtime,
    mut reading: ReadHalf<BoxStream>,
) -> oneshot::Receiver<io::Result<usize>> {
    let (pending_signal, became_pending) = oneshot::channel();
    let (result_sender, read) = oneshot::channel();

    runtime.spawn(Box::pin(async move {
        let mut pending_signal = Some(pending_signal);
        let read = poll_fn(|cx| {
            let polled = Pin::new(&mut reading).poll_read(cx, &mut [0]);
            // Tell the caller that the read is pending, so that it can use the write half.
            if polled.is_pending()
                && let Some(signal) = pending_signal.take()
            {
                let _ = signal.send(());
            }
            polled
        });
        let _ = result_sender.send(read.await);
    }));

    // If the read completes at once, the signal is dropped, and the caller gets the result.
    let _ = became_pending.await;
    read
}

/// Spawns a task that fills the send buffer. Returns as soon as a write is pending, with a receiver
/// for the eventual result of that write.
async fn waiting_writer(
    runtime: &dyn Runtime,
    mut writing: WriteHalf<BoxStream>,
) -> oneshot::Receiver<io::Result<usize>> {
    let (pending_signal, became_pending) = oneshot::channel();
    let (result_sender, result) = oneshot::channel();

    runtime.spawn(Box::pin(async move {
        let mut pending_signal = Some(pending_signal);
        let chunk = vec![1; 64 * 1024];
        let mut last_write = Ok(0);
        // Give up after 4,096 chunks (256 MiB). Another case tests that writes become pending.
        for _ in 0..4_096 {
            last_write = poll_fn(|cx| {
                let polled = Pin::new(&mut writing).poll_write(cx, &chunk);
                if polled.is_pending()
                    && let Some(signal) = pending_signal.take()
                {
                    let _ = signal.send(());
                }
                polled
            })
            .await;

            // The first pending poll has taken the signal.
            let was_pending = pending_signal.is_none();
            if was_pending || last_write.is_err() {
                break;
            }
        }
        let _ = result_sender.send(last_write);
    }));

    let _ = became_pending.await;
    result
}

async fn vectored_write_keeps_order(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let (mut near, mut far) = pair(&fixture).await?;
    let sent = pattern(1, 30_000);
    let writing = async {
        let mut written = 0;
        while written < sent.len() {
            let rest = &sent[written..];
            let (first, second) = rest.split_at(rest.len() / 3);
            let pieces = [io::IoSlice::new(first), io::IoSlice::new(&[]), io::IoSlice::new(second)];
            match near.write_vectored(&pieces).await {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(len) => written += len,
                Err(error) => return Err(error),
            }
        }
        send_end_marker(&mut near).await
    };

    let (written, received) = join(writing, read_to_marker(&mut far, sent.len())).await;
    written.required("a vectored write")?;
    let received = received.required("a read")?;
    ensure!(received == sent, "the data of a vectored write arrived changed");
    PASSED
}

async fn drop_closes_both_halves(fixture: Arc<dyn NetFixture>) -> CaseResult {
    for drop_dialer in [true, false] {
        let (near, far) = pair(&fixture).await?;
        let (dropped, mut open) = if drop_dialer { (near, far) } else { (far, near) };
        drop(dropped);

        let read = open.read(&mut [0]).await;
        ensure!(!matches!(read, Ok(1..)), "data arrived from a dropped connection");

        // The first writes may succeed, because the system buffers them.
        let mut written = 0;
        while send(&mut open, &[0; 4_096]).await.is_ok() {
            written += 4_096;
            ensure!(
                written < 64 << 20,
                "writing {written} bytes to a dropped connection succeeded"
            );
        }
    }
    PASSED
}

/// Checks that writes wait while the peer does not read, and continue without loss when it does.
async fn unread_data_causes_backpressure(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let (mut writer, mut reader) = pair(&fixture).await?;
    let seed = 1;
    let chunk = pattern(seed, 64 * 1024);
    let max_buffered_bytes = 256 * 1024 * 1024;

    // Repeat the chunk, without a reader, until a write is pending.
    let mut written = 0_usize;
    let became_pending = loop {
        let offset = written % chunk.len();
        // Poll the write exactly once, without waiting for it.
        let poll = poll_fn(|cx| Poll::Ready(writer.write(&chunk[offset..]).poll_unpin(cx))).await;
        match poll {
            Poll::Pending => break true,
            Poll::Ready(write_result) => written += write_result.required("a write")?,
        }
        if written > max_buffered_bytes {
            break false;
        }
    };
    ensure!(became_pending, "writes never became pending although the peer did not read");

    // Complete the current chunk while the peer reads. All data must arrive.
    let rest_of_chunk = &chunk[written % chunk.len()..];
    let total = written + rest_of_chunk.len();
    let writing = async {
        writer.write_all(rest_of_chunk).await?;
        send_end_marker(&mut writer).await
    };
    let (write_result, received) = join(writing, read_to_marker(&mut reader, total)).await;
    write_result.required("a write after a pending one")?;
    let received = received.required("a read")?;
    ensure!(received.len() == total, "{} of {total} bytes arrived", received.len());
    ensure!(received.chunks(chunk.len()).all(|part| part == chunk), "the data arrived changed");
    PASSED
}

async fn port_0_selects_a_free_port(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let mut addresses = BTreeSet::new();
    let mut listeners = Vec::new();
    for _ in 0..10 {
        let (listener, address) = listen(&fixture).await?;
        ensure!(
            address != fixture.listen_address(),
            "`local_address` does not return the selected port"
        );
        let is_new = addresses.insert(address.clone());
        ensure!(is_new, "two listeners have the address {address}");
        listeners.push((listener, address));
    }

    for (mut listener, address) in listeners {
        let (dialed, accepted) = join(dial(&fixture, &address), accept(&mut *listener)).await;
        dialed.and(accepted)?;
    }
    PASSED
}

async fn address_in_use_is_rejected(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let (_listener, address) = listen(&fixture).await?;
    match fixture.net().listen(&address).await {
        Ok(_) => Err(Violation::new(
            "two listeners have the same address; `listen` must not replace a live socket",
        )),
        Err(error) => {
            let kind = error.kind();
            ensure!(kind == io::ErrorKind::AddrInUse, "the error is {kind:?} instead of AddrInUse");
            PASSED
        }
    }
}

async fn dial_without_listener_is_refused(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let (listener, address) = listen(&fixture).await?;
    drop(listener);
    match fixture.net().dial(&address).await {
        Ok(_) => Err(Violation::new("dialing an address without a listener succeeded")),
        Err(error) => {
            let kind = error.kind();
            let wanted = io::ErrorKind::ConnectionRefused;
            ensure!(kind == wanted, "the error is {kind:?} instead of ConnectionRefused");
            PASSED
        }
    }
}

async fn dropped_listener_frees_its_address(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let (mut listener, address) = listen(&fixture).await?;
    let is_pending = poll_fn(|cx| Poll::Ready(listener.accept().poll_unpin(cx).is_pending())).await;
    ensure!(is_pending, "`accept` completed without a connection");
    drop(listener);

    let again = fixture.net().listen(&address).await;
    let mut again = again.required("listening on the address of a dropped listener")?;
    let (dialed, accepted) = join(dial(&fixture, &address), accept(&mut *again)).await;
    dialed.and(accepted)?;
    PASSED
}

async fn cancelled_accept_loses_no_connection(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let (mut listener, address) = listen(&fixture).await?;
    for _ in 0..20 {
        let is_pending =
            poll_fn(|cx| Poll::Ready(listener.accept().poll_unpin(cx).is_pending())).await;
        ensure!(is_pending, "`accept` completed without a connection");

        let (near, far) = join(dial(&fixture, &address), accept(&mut *listener)).await;
        let mut near = near?;
        let mut far = far?;
        send(&mut near, b"x").await.required("a write")?;
        far.read_exact(&mut [0]).await.required("a read of the accepted connection")?;
    }
    PASSED
}

/// Checks that a peer which stops during its handshake does not block other connections. The test
/// does not know the handshake, so it cannot send a part of it. Instead, it stops polling `dial` at
/// each point at which `dial` waits.
async fn silent_peer_does_not_block_accept(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let address = echo_server(&fixture).await?;
    let mut silent_peers = Vec::new();
    let connect_all = async {
        for max_polls in 1..=8 {
            // Poll a dial at most `max_polls` times. The result is `None` if it is still pending.
            let mut dialing = Box::pin(dial(&fixture, &address));
            let mut polls_left = max_polls;
            let limited_dial = poll_fn(|cx| {
                polls_left -= 1;
                match dialing.as_mut().poll(cx) {
                    Poll::Pending if polls_left == 0 => Poll::Ready(None),
                    polled => polled.map(Some),
                }
            });
            let stream_if_connected = limited_dial.await.transpose()?;
            // Keep the dial and its stream, because dropping them would close the connection.
            silent_peers.push((dialing, stream_if_connected));

            // Another connection must still work.
            let mut stream = dial(&fixture, &address).await?;
            send(&mut stream, b"x").await.required("a write")?;
            stream.read_exact(&mut [0]).await.required("a read")?;
        }
        PASSED
    };

    let what = "a connection while another peer is silent; move the handshake from `accept` to \
                `Listener::handshake`";
    with_timeout(&*fixture.runtime(), STEP_TIMEOUT, what, connect_all).await?
}

async fn connections_are_isolated(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let address = echo_server(&fixture).await?;
    let mut streams = Vec::new();
    for _ in 0..100 {
        streams.push(dial(&fixture, &address).await?);
    }

    for round in 0..3_u32 {
        for (number, stream) in (0_u32..).zip(&mut streams) {
            let sent = (1_000 * round + number).to_le_bytes();
            send(stream, &sent).await.required("a write")?;
        }
        for (number, stream) in (0_u32..).zip(&mut streams) {
            let mut received = [0; 4];
            stream.read_exact(&mut received).await.required("a read")?;
            let sent = 1_000 * round + number;
            let received = u32::from_le_bytes(received);
            ensure!(received == sent, "a connection returned {received} instead of {sent}");
        }
    }
    PASSED
}

async fn listen(fixture: &Arc<dyn NetFixture>) -> Result<(Box<dyn Listener>, String), Violation> {
    listen_on(&*fixture.net(), &fixture.listen_address()).await
}

async fn listen_on(net: &dyn Net, address: &str) -> Result<(Box<dyn Listener>, String), Violation> {
    let listener = net.listen(address).await.required("listening")?;
    let address = listener.local_address().required("`local_address`")?;
    Ok((listener, address))
}

async fn dial(fixture: &Arc<dyn NetFixture>, address: &str) -> Result<BoxStream, Violation> {
    fixture.net().dial(address).await.required("dialing a listener")
}

/// Returns both ends of a connection, the dialer's first.
async fn pair(fixture: &Arc<dyn NetFixture>) -> Result<(BoxStream, BoxStream), Violation> {
    connect(&*fixture.net(), &fixture.listen_address()).await
}

/// Like [`pair`], for the sockets of any fixture.
async fn connect(net: &dyn Net, listen_address: &str) -> Result<(BoxStream, BoxStream), Violation> {
    let (mut listener, address) = listen_on(net, listen_address).await?;
    let (near, far) = join(net.dial(&address), accept(&mut *listener)).await;
    Ok((near.required("dialing a listener")?, far?))
}

/// Accepts a connection, and performs its handshake.
pub(crate) async fn accept(listener: &mut dyn Listener) -> Result<BoxStream, Violation> {
    let (stream, from) = listener.accept().await.required("an accept")?;
    ensure!(!from.is_empty(), "`accept` returned an empty peer address");
    listener.handshake(stream).await.required("the handshake of an accepted connection")
}

/// Writes data that the peer must receive.
async fn send(stream: &mut BoxStream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Marks the end of the data without `poll_close`, which has its own case, and flushes.
async fn send_end_marker(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    stream.write_all(END_MARKER).await?;
    stream.flush().await
}

/// Returns the data before the marker of [`send_end_marker`], which should have `expected_len`
/// bytes. Unlike `read_exact`, this also ends if data was lost, and notices additional data.
async fn read_to_marker(
    stream: &mut (impl AsyncRead + Unpin),
    expected_len: usize,
) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut chunk = vec![0; 64 << 10];
    while !bytes.ends_with(END_MARKER) {
        if bytes.len() >= expected_len + END_MARKER.len() {
            return Err(io::Error::other("the data arrived changed, or with additional bytes"));
        }
        match stream.read(&mut chunk).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            len => bytes.extend_from_slice(&chunk[..len]),
        }
    }
    bytes.truncate(bytes.len() - END_MARKER.len());
    Ok(bytes)
}

async fn read_to_end(stream: &mut BoxStream) -> Result<Vec<u8>, Violation> {
    let mut bytes = Vec::new();
    read_all(stream, &mut bytes).await.required("reading to the end")?;
    Ok(bytes)
}

/// Follows the data of a case. The random test data does not contain it.
const END_MARKER: &[u8] = b"<end of the data>";
/// The timeout of a step that needs only a few round trips.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
