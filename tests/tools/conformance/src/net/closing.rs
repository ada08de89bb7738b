//! Tests of `poll_close`.
//!
//! A `poll_close` that only flushes is a common mistake, and its only symptom is a read that never
//! ends. Other cases therefore do not wait for a closed stream, and this module detects the mistake
//! within seconds.

use std::future::pending;
use std::io::IoSlice;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select, try_join};
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::{BoxStream, Net, Runtime};

use super::{NetFixture, connect, pair, read_to_end, send, transfer};
use crate::{CaseResult, PASSED, Required as _, Violation, pattern};

pub(super) async fn close_ends_only_the_write_half(fixture: Arc<dyn NetFixture>) -> CaseResult {
    let runtime = fixture.runtime();
    for dialer_closes in [true, false] {
        let ends = Ends::new(pair(&fixture).await?, dialer_closes);
        let control = pair(&fixture).await?;
        let ends = close_after_request(&*runtime, ends, control).await?.required(DOES_NOT_CLOSE)?;
        check_response(ends).await?;
    }

    // These checks have no short timeout, so they run only if both ends can close.
    for dialer_closes in [true, false] {
        let ends = Ends::new(pair(&fixture).await?, dialer_closes);
        check_close_after_full_buffers(ends).await?;
    }
    PASSED
}

/// Returns a violation if `poll_close` does not end a stream of `net`. Never completes otherwise.
///
/// A case of another suite runs this beside a step that needs `poll_close`. It then fails early and
/// names the cause. Other defects of the sockets are left to their own cases.
pub(crate) async fn detect_missing_close(
    runtime: &dyn Runtime,
    net: &dyn Net,
    listen_address: impl Fn() -> String,
) -> Violation {
    for dialer_closes in [true, false] {
        let Ok(tested) = connect(net, &listen_address()).await else { break };
        let Ok(control) = connect(net, &listen_address()).await else { break };
        let ends = Ends::new(tested, dialer_closes);
        if let Ok(None) = close_after_request(runtime, ends, control).await {
            return Violation::new(DOES_NOT_CLOSE);
        }
    }
    pending().await
}

/// The ends of the connection under test.
struct Ends {
    /// The end that calls `poll_close` first.
    closing: BoxStream,
    peer: BoxStream,
}

impl Ends {
    fn new((dialed, accepted): (BoxStream, BoxStream), dialer_closes: bool) -> Self {
        if dialer_closes {
            Self { closing: dialed, peer: accepted }
        } else {
            Self { closing: accepted, peer: dialed }
        }
    }
}

/// Sends a short request, and closes the write half. Returns both ends when the peer has read the
/// end of the stream, or `None` after the [timeout](close_timeout).
async fn close_after_request(
    runtime: &dyn Runtime,
    Ends { mut closing, mut peer }: Ends,
    control: (BoxStream, BoxStream),
) -> Result<Option<Ends>, Violation> {
    let request = async {
        closing.write_all(b"request").await.required("a write")?;
        closing.close().await.required("a close")?;
        let text = read_to_end(&mut peer).await?;
        ensure!(text == b"request", "{text:?} arrived instead of the request");
        Ok(Ends { closing, peer })
    };

    match select(pin!(request), pin!(close_timeout(runtime, control))).await {
        Either::Left((ends, _)) => ends.map(Some),
        Either::Right((elapsed, _)) => elapsed.map(|()| None),
    }
}

/// Waits for about five seconds, or longer if the machine or the network is slow.
///
/// A single timer could expire while the process gets no CPU time. Instead, this function waits in
/// many steps, and makes a round trip on another connection in each of them. The end of a stream
/// needs only half a round trip, so a slow machine does not explain why it is still missing.
async fn close_timeout(
    runtime: &dyn Runtime,
    control: (BoxStream, BoxStream),
) -> Result<(), Violation> {
    let (mut near, mut far) = control;
    for _ in 0..TIMEOUT_STEPS {
        runtime.timer(runtime.now() + TIMEOUT_STEP).await;
        transfer(&mut near, &mut far, 1).await?;
        transfer(&mut far, &mut near, 1).await?;
    }
    Ok(())
}

/// Checks that an end which has closed its write half can still read.
async fn check_response(Ends { mut closing, mut peer }: Ends) -> Result<(), Violation> {
    send(&mut peer, b"response").await.required("a response after the end of the request")?;
    drop(peer);
    let text = read_to_end(&mut closing).await?;
    ensure!(text == b"response", "after `close`, {text:?} arrived instead of the response");
    Ok(())
}

/// Checks that `poll_close` loses no data that still waits in a buffer, while a read is pending.
async fn check_close_after_full_buffers(Ends { closing, mut peer }: Ends) -> Result<(), Violation> {
    let (mut reading, mut writing) = closing.split();

    // The data does not fit in the socket buffers. Its last write is vectored, and is not flushed.
    let sent = pattern(1, 4 << 20);
    let write = async {
        let (first, mut rest) = sent.split_at(sent.len() - 100);
        writing.write_all(first).await.required("a write")?;
        while !rest.is_empty() {
            let len = writing.write_vectored(&[IoSlice::new(rest)]).await.required("a write")?;
            ensure!(len > 0, "a vectored write accepted no data");
            rest = &rest[len..];
        }
        writing.close().await.required("a close")
    };
    let read = async { reading.read(&mut [0]).await.required("a read during a close") };
    let receive = async {
        let received = read_to_end(&mut peer).await?;
        let (len, total) = (received.len(), sent.len());
        ensure!(len == total, "{len} of {total} bytes arrived before the end of the stream");
        ensure!(received == sent, "the data before a close arrived changed");
        peer.close().await.required("a close after the end of the stream")
    };

    let (((), len), ()) = try_join(try_join(write, read), receive).await?;
    ensure!(len == 0, "data arrived although the peer sent none");
    Ok(())
}

const DOES_NOT_CLOSE: &str = "the peer did not read the end of the stream after `poll_close`, \
    although another connection worked; `poll_close` must shut down the write half, but that of \
    async-std's sockets only flushes, so wrap such a socket and call `shutdown(Shutdown::Write)`";
const TIMEOUT_STEP: Duration = Duration::from_millis(100);
const TIMEOUT_STEPS: u32 = 50;
