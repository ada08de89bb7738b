//! Sockets whose `poll_close` only flushes, as that of async-std's sockets does.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use async_trait::async_trait;
use futures::io::{AsyncRead, AsyncWrite};
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{BoxStream, Listener, Net, boxed_stream};
use kontiki_conformance::{Case, Fixture, net, transport};
use kontiki_transport_tcp::TcpConfig;

use crate::transports::WrappedSockets;

#[test]
fn only_the_case_for_closing_fails_among_the_sockets() {
    let failed = failed_cases(net::CASES, |sim| flush_only(sim) as _);
    assert_eq!(failed, ["close_ends_only_the_write_half"]);
}

#[test]
fn transport_cases_that_need_the_end_of_a_stream_name_the_cause() {
    let failed = failed_cases(transport::CASES, |sim| flush_only(sim) as _);
    assert_eq!(failed, ["removed_server_is_notified"]);
}

/// Returns the names of the cases that fail. Checks that they name the cause within seconds of
/// virtual time, and that no other case takes a minute.
fn failed_cases<F: Fixture + ?Sized>(
    cases: &[Case<F>],
    fixture: impl Fn(Sim) -> Arc<F>,
) -> Vec<&'static str> {
    let mut failed = Vec::new();
    for case in cases {
        let name = case.name();
        let sim = Sim::new(1);
        let result = case.check(&fixture(sim.clone()));
        let elapsed = sim.elapsed();

        let Err(violation) = result else {
            assert!(elapsed < Duration::from_secs(60), "{name} passed after {elapsed:?}");
            continue;
        };
        let text = violation.to_string();
        assert!(text.contains("`poll_close`") && text.contains("async-std"), "{name}: {text}");
        assert!(elapsed < Duration::from_secs(10), "{name} failed after {elapsed:?}");
        failed.push(name);
    }
    failed
}

/// Returns the fixture, with the timeouts of `socket_tests!`.
fn flush_only(sim: Sim) -> Arc<WrappedSockets> {
    let config = TcpConfig {
        handshake_timeout: Duration::from_millis(500),
        stall_timeout: Duration::from_millis(500),
        snapshot_ack_timeout: Duration::from_secs(5),
        ..TcpConfig::default()
    };
    let sockets = Arc::new(FlushOnly(sim.process(0) as Arc<dyn Net>));
    Arc::new(WrappedSockets { sim, sockets, config })
}

/// Wraps sockets, their listeners and their streams.
#[derive(Debug)]
struct FlushOnly<T>(T);

#[async_trait]
impl Net for FlushOnly<Arc<dyn Net>> {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        Ok(boxed_stream(FlushOnly(self.0.dial(address).await?)))
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(FlushOnly(self.0.listen(address).await?)))
    }
}

#[async_trait]
impl Listener for FlushOnly<Box<dyn Listener>> {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        let (stream, peer) = self.0.accept().await?;
        Ok((boxed_stream(FlushOnly(stream)), peer))
    }

    fn local_address(&self) -> io::Result<String> {
        self.0.local_address()
    }
}

impl AsyncRead for FlushOnly<BoxStream> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl AsyncWrite for FlushOnly<BoxStream> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}
