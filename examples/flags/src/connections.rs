//! Serves a router like `axum::serve`, but limits the connections, and closes idle ones.
//!
//! The last connections are a reserve. Each of them serves only one request, so that probes and
//! operators still get a response when clients hold all the others.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Router, body, extract::Request, http::StatusCode};
use axum::{middleware::Next, serve::Listener};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use hyper_util::service::TowerToHyperService;
use kontiki::http::OUTCOME_HEADER;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tower_http::timeout::RequestBodyTimeoutLayer;

/// Serves `app` until `stop` returns, and then waits for the open requests.
pub(crate) async fn serve(
    mut listener: impl Listener,
    app: Router,
    max_connections: usize,
    stop: impl Future,
) {
    let app = app.layer(RequestBodyTimeoutLayer::new(IDLE_TIMEOUT));

    let max_clients = max_connections - MAX_RESERVE.min(max_connections / 4);
    let client_permits = Arc::new(Semaphore::new(max_clients));
    let permits = Arc::new(Semaphore::new(max_connections));

    let shutdown = GracefulShutdown::new();
    let mut stop = pin!(stop);
    let mut next_warning = Instant::now();
    loop {
        // Wait for the permit first: a connection needs no descriptor until it is accepted.
        let accept = async {
            let permit = Arc::clone(&permits).acquire_owned().await;
            let (stream, _) = listener.accept().await;
            (permit, stream)
        };
        let (permit, stream) = tokio::select! {
            accepted = accept => accepted,
            _ = &mut stop => break,
        };

        let client_permit = Arc::clone(&client_permits).try_acquire_owned();
        let is_reserve = client_permit.is_err();
        if is_reserve && Instant::now() >= next_warning {
            tracing::warn!(max_clients, "too many connections; rejecting further clients");
            next_warning = Instant::now() + WARNING_INTERVAL;
        }

        let connection = serve_connection(stream, app.clone(), is_reserve, shutdown.watcher());
        tokio::spawn(async move {
            connection.await;
            drop((client_permit, permit));
        });
    }

    drop(listener);
    shutdown.shutdown().await;
}

/// Middleware for the routes of the application, which must not occupy the reserve.
pub(crate) async fn reject_on_reserve(request: Request, next: Next) -> Response {
    if request.extensions().get::<OnReserve>().is_none() {
        return next.run(request).await;
    }

    // Closing a connection with unread data resets it, and the client could miss the response.
    let discard = body::to_bytes(request.into_body(), MAX_DISCARDED_BYTES);
    let _ = timeout(RESERVE_TIMEOUT, discard).await;

    let outcome = [(OUTCOME_HEADER, "not-applied")];
    (StatusCode::SERVICE_UNAVAILABLE, outcome, "too many connections\n").into_response()
}

/// Serves one connection. If its client disconnects, hyper drops the running handler.
async fn serve_connection(
    mut stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    app: Router,
    is_reserve: bool,
    shutdown: Watcher,
) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new());
    if !is_reserve {
        // The timeout for the headers includes the idle time before each request.
        http.header_read_timeout(IDLE_TIMEOUT);
        let connection = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(app));
        let _ = shutdown.watch(connection).await;
        return;
    }

    http.header_read_timeout(RESERVE_TIMEOUT).keep_alive(false);
    let service = TowerToHyperService::new(app.layer(Extension(OnReserve)));
    let served = http.serve_connection(TokioIo::new(&mut stream), service).await;

    // A request may still be on its way, and its client must learn the outcome.
    if served.is_err_and(|error| error.is_timeout()) {
        let _ = stream.write_all(REJECTION).await;
    }
}

/// Marks the request of a connection in the reserve.
#[derive(Clone)]
struct OnReserve;

const REJECTION: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nkontiki-outcome: not-applied\r\n\
    connection: close\r\ncontent-length: 0\r\n\r\n";
/// Longer than the 60 s of many load balancers, so that they close their connections first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a silent client may occupy the reserve. Kubernetes waits 1 s for a probe.
const RESERVE_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_RESERVE: usize = 128;
const MAX_DISCARDED_BYTES: usize = 64 << 10;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
