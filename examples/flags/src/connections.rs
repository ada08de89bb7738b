//! Serves a router like `axum::serve`, but limits the connections, and closes idle ones.
//!
//! If clients hold all their connections, the one that has been idle longest makes room for a new
//! one. The last connections are a reserve. Each of them serves only one request, so that probes
//! and operators still get a response when all the others are busy.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Router, body, extract::Request, http::StatusCode};
use axum::{middleware::Next, serve::Listener};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use kontiki::http::OUTCOME_HEADER;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, timeout};
use tokio_io_timeout::TimeoutWriter;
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

    let signals = Arc::new(Signals::default());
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

        // A client that stops reading must not keep its connection.
        let mut stream = TimeoutWriter::new(stream);
        stream.set_timeout(Some(IDLE_TIMEOUT));
        let stream = Box::pin(stream);

        if client_permits.available_permits() == 0 {
            signals.needs_room.notify_one();
            if Instant::now() >= next_warning {
                tracing::warn!(
                    max_clients,
                    "too many connections; closing idle ones, or rejecting"
                );
                next_warning = Instant::now() + WARNING_INTERVAL;
            }
        }

        let client_permit = Arc::clone(&client_permits).acquire_owned();
        let app = app.clone();
        let signals = Arc::clone(&signals);
        tokio::spawn(async move {
            match timeout(ROOM_TIMEOUT, client_permit).await {
                Ok(_client_permit) => serve_client(stream, app, &signals).await,
                Err(_) => serve_on_reserve(stream, app).await,
            }
            drop(permit);
        });
    }

    drop(listener);
    signals.is_stopping.send_replace(true);
    let _ = permits.acquire_many(max_connections as u32).await;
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

/// The reasons to close a connection after its current request.
#[derive(Default)]
struct Signals {
    is_stopping: watch::Sender<bool>,
    /// Idle connections wait for this, so the one that has waited longest gets it.
    needs_room: Notify,
}

/// Serves a client's connection. If the client disconnects, hyper drops the running handler.
async fn serve_client(stream: impl Stream, app: Router, signals: &Signals) {
    let is_busy = watch::Sender::new(false);
    let app = TowerToHyperService::new(app);
    let service = service_fn(|request| async {
        is_busy.send_replace(true);
        let response = app.call(request).await;
        is_busy.send_replace(false);
        response
    });

    // The timeout for the headers includes the idle time before each request.
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));

    let mut is_stopping = signals.is_stopping.subscribe();
    tokio::select! {
        _ = &mut connection => return,
        _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
        () = wait_to_make_room(is_busy.subscribe(), &signals.needs_room) => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = connection.await;
}

/// Returns when an idle connection must make room for a new one.
async fn wait_to_make_room(mut is_busy: watch::Receiver<bool>, needs_room: &Notify) {
    loop {
        let _ = is_busy.wait_for(|is_busy| !is_busy).await;
        let is_needed = async {
            tokio::time::sleep(MIN_IDLE_TIME).await;
            needs_room.notified().await;
        };
        tokio::select! {
            () = is_needed => return,
            _ = is_busy.changed() => {}
        }
    }
}

async fn serve_on_reserve(mut stream: impl Stream, app: Router) {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(RESERVE_TIMEOUT).keep_alive(false);
    let service = TowerToHyperService::new(app.layer(Extension(OnReserve)));
    let served = http.serve_connection(TokioIo::new(&mut stream), service).await;

    // A request may still be on its way, and its client must learn the outcome.
    if served.is_err_and(|error| error.is_timeout()) {
        let _ = stream.write_all(REJECTION).await;
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Stream for T {}

/// Marks the request of a connection in the reserve.
#[derive(Clone)]
struct OnReserve;

const REJECTION: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nkontiki-outcome: not-applied\r\n\
    connection: close\r\ncontent-length: 0\r\n\r\n";
/// Longer than the 60 s of many load balancers, so that they close their connections first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// A client that has just connected or got a response is likely to send a request.
const MIN_IDLE_TIME: Duration = Duration::from_secs(1);
/// How long a new client waits for an idle connection to close.
const ROOM_TIMEOUT: Duration = Duration::from_millis(50);
/// How long a silent client may occupy the reserve. Kubernetes waits 1 s for a probe.
const RESERVE_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_RESERVE: usize = 128;
const MAX_DISCARDED_BYTES: usize = 64 << 10;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
