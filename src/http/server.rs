//! An HTTP/1.1 server over any [`Runtime`] and [`Net`].

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use futures::FutureExt as _;
use futures::io::{AsyncRead as _, AsyncWriteExt as _};
use http::header::{CONNECTION, DATE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;

use super::accept_batch::AcceptBatch;
use super::body_budget::{BodyBudget, BudgetedBody, Share};
use super::connections::{Admitted, Connections, Purpose};
use super::io_adapter::HyperIo;
use super::refusal::{self, OutcomeIo};
use super::request_clock::{RequestClock, RequestTimer};
use super::server_config::ServerConfig;
use super::stall_timeout::{StallTimeout, TimeoutBody};
use super::warnings::Warnings;
use super::{Body, ClientAddress, Handler, from_http_body};
use crate::common::flag::Flag;
use crate::common::lock::lock;
use crate::runtime::{BoxFuture, BoxStream, LONGEST, Listener, Net, Runtime, Timer, yield_now};

/// An HTTP/1.1 server for a [`Handler`].
///
/// If the server rejects a request before the handler, because of its [limits](ServerConfig) or a
/// malformed header, the response has the [outcome](super::OUTCOME_HEADER) `not-applied`. The
/// server logs a warning, at most once in 10 seconds for each reason.
///
/// The bodies of running requests share 32 MiB, and those of other servers and reserved paths as
/// much again. A body above 32 KiB waits unread until it fits, and fails after the
/// [`stall_timeout`](ServerConfig::stall_timeout). It counts with its length but at most 8 MiB, or
/// with 1 MiB if it has no length. If it has not sent that much within the same timeout, it fails
/// as soon as another one waits.
///
/// If a client disconnects, the future of the handler is dropped. Unread input, such as a large
/// body or a pipelined request, can hide the disconnect.
///
/// When the server is dropped, it stops listening immediately, and closes each connection after the
/// current request.
pub struct Server {
    shared: Arc<SharedServer>,
    address: String,
}

struct SharedServer {
    runtime: Arc<dyn Runtime>,
    handler: Arc<dyn Handler>,
    config: ServerConfig,
    state: Mutex<ServerState>,
    warnings: Warnings,
    client_bodies: Arc<BodyBudget>,
    /// Clients that upload slowly must not separate the servers, or lock out an operator.
    reserved_bodies: Arc<BodyBudget>,
    /// Set when the shutdown begins. The accepting task waits for it.
    closing: Flag,
    /// Set when the last task has ended. [`Server::shutdown`] waits for it.
    all_ended: Flag,
}

struct ServerState {
    /// The number of tasks: one accepts connections, and one serves each connection.
    running: usize,
    /// See [`Server::idle_timeout`].
    idle_timeout: Duration,
    connections: Connections,
    /// The task of each connection, by its number. An eviction wakes one of them, and the shutdown
    /// wakes all. Each task removes its entry when it ends.
    wakers: BTreeMap<u64, Waker>,
    /// The number of connections so far.
    accepted: u64,
}

impl Server {
    /// Listens on `address` and starts to serve requests. Port 0 selects a free port.
    ///
    /// # Errors
    ///
    /// Returns an error of the kind that the operating system reports, for example if the port is
    /// in use. Its message contains the address.
    pub async fn bind(
        runtime: Arc<dyn Runtime>,
        net: Arc<dyn Net>,
        address: &str,
        handler: Arc<dyn Handler>,
        config: ServerConfig,
    ) -> io::Result<Self> {
        // Limit the timeouts, so that adding them to an `Instant` cannot overflow.
        let config = ServerConfig {
            header_timeout: config.header_timeout.min(LONGEST),
            stall_timeout: config.stall_timeout.min(LONGEST),
            ..config
        };

        let listener = net.listen(address).await.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot listen on {address}: {error}"))
        })?;
        let local_address = listener.local_address()?;

        let state = Mutex::new(ServerState {
            // The accepting task, which is spawned below.
            running: 1,
            idle_timeout: IDLE_TIMEOUT.max(config.header_timeout),
            connections: Connections::new(config.clone()),
            wakers: BTreeMap::new(),
            accepted: 0,
        });
        let shared = Arc::new(SharedServer {
            warnings: Warnings::new(Arc::clone(&runtime)),
            runtime,
            handler,
            config,
            state,
            client_bodies: Arc::default(),
            reserved_bodies: Arc::default(),
            closing: Flag::default(),
            all_ended: Flag::default(),
        });

        // The guard decrements `running` when the task ends.
        let guard = RunningTask { shared: Arc::clone(&shared), connection: None };
        shared.runtime.spawn(Box::pin(accept(guard, listener)));
        Ok(Self { shared, address: local_address })
    }

    /// Sets the time without a request after which a connection is closed. Applies to connections
    /// that are opened from now on. Defaults to 75 seconds, or to
    /// [`header_timeout`](ServerConfig::header_timeout) if that is longer.
    ///
    /// Behind a load balancer, it must be longer than the time for which the load balancer keeps
    /// idle connections. Otherwise, the load balancer may send a request just when the connection
    /// is closed, and respond with status 502. The default is sufficient for AWS (60 seconds). Set
    /// 620 seconds for Google Cloud.
    #[must_use]
    pub fn idle_timeout(self, limit: Duration) -> Self {
        lock(&self.shared.state).idle_timeout = limit.min(LONGEST);
        self
    }

    /// Returns the address on which the server listens, with the actual port.
    #[must_use]
    pub fn local_address(&self) -> &str {
        &self.address
    }

    /// Stops accepting requests and returns after all current requests have received a response.
    pub async fn shutdown(self) {
        self.shared.close();
        self.shared.all_ended.wait().await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("address", &self.address).finish_non_exhaustive()
    }
}

/// Releases the lock, and then wakes the task of the connection that `admitted` has replaced.
fn wake_evicted(mut state: MutexGuard<'_, ServerState>, admitted: Admitted) {
    let waker = admitted.evicted.and_then(|number| state.wakers.remove(&number));
    drop(state);
    if let Some(waker) = waker {
        waker.wake();
    }
}

/// What the task of a connection must do.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Action {
    /// Close the connection now, because another one has replaced it.
    Close,
    /// Complete the current request, because the server shuts down.
    Finish,
    Serve,
}

/// The reason why a connection serves no further requests.
enum Ending {
    /// The connection was evicted, or has occupied the reserve for too long without a request.
    Aborted,
    /// hyper has finished with this result.
    Finished(hyper::Result<()>),
}

/// The result of [`Listener::handshake`].
type Handshake = BoxFuture<'static, io::Result<BoxStream>>;

/// A connection that was admitted.
struct Accepted {
    number: u64,
    from: ClientAddress,
    clock: RequestClock,
    /// Whether it began in the reserve.
    is_reserved: bool,
}

/// Returns the size of the path and the header fields of a request.
fn header_bytes(request: &http::Request<Body>) -> usize {
    let path_bytes = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
    let fields = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
    path_bytes + fields.sum::<usize>()
}

/// Accepts connections until the server is shut down.
///
/// A shutdown waits until `guard` is dropped. Arguments are dropped in reverse order, so the
/// listener has released its port by then.
async fn accept(guard: RunningTask, mut listener: Box<dyn Listener>) {
    let shared = &guard.shared;
    let mut batch = AcceptBatch::default();
    loop {
        // Wait for the next connection, or for the shutdown, which results in `None`.
        let accepted_or_shutdown = {
            let mut accepting = listener.accept();
            poll_fn(|cx| {
                if shared.closing.poll_set(cx).is_ready() {
                    return Poll::Ready(None);
                }
                accepting.as_mut().poll(cx).map(Some)
            })
            .await
        };

        match accepted_or_shutdown {
            Some(Ok((stream, from))) => {
                let admitted = shared.admit(listener.handshake(stream), &from);
                batch.add(admitted);
                if batch.is_full() {
                    // Let the new connections be read, and the evicted ones be closed.
                    yield_now().await;
                    batch = AcceptBatch::default();
                }
                shared.wait_for_opening().await;
            }
            Some(Err(error)) => {
                shared.warnings.accept_failed(&error);
                // An immediate retry would probably fail too.
                shared.start_timer(ACCEPT_PAUSE).await;
            }
            None => return,
        }
    }
}

impl SharedServer {
    /// Waits briefly if the next connection could replace one that has only just been accepted.
    async fn wait_for_opening(&self) {
        let opening = lock(&self.state).connections.next_opening();
        if let Some(opening) = opening
            && opening > self.runtime.now()
        {
            self.runtime.timer(opening).await;
        }
    }

    /// Spawns a task for a new connection, or rejects the connection if there is no room.
    fn admit(self: &Arc<Self>, handshake: Handshake, from: &str) -> Option<Admitted> {
        let client_host = from.rsplit_once(':').map_or(from, |(host, _)| host).to_owned();
        let clock = RequestClock::new(Arc::clone(&self.runtime));

        let Some((number, admitted)) = self.register_connection(client_host, &clock) else {
            self.warnings.refused(from, NO_ROOM);

            // Respond with status 429 if the stream is usable at once. If its handshake, such as
            // TLS, would have to wait, close it without a response.
            if let Some(Ok(mut stream)) = handshake.now_or_never() {
                refusal::send_too_many_connections(&mut stream);
                refusal::discard_and_drop(stream);
            }
            return None;
        };

        // Dropping the guard undoes the registration above. Create it outside of the task, because
        // the runtime may drop the task before its first poll.
        let guard = RunningTask { shared: Arc::clone(self), connection: Some(number) };
        let from = ClientAddress(from.to_owned());
        let accepted = Accepted { number, from, clock, is_reserved: admitted.is_reserved };
        self.runtime.spawn(Box::pin(async move {
            // Move the whole guard into the task, not only the field that is used.
            let guard: RunningTask = guard;
            match guard.shared.shake_hands(handshake, &accepted).await {
                Ok(stream) => guard.shared.serve(stream, accepted).await,
                Err(error) => tracing::debug!(%error, "the handshake of a connection failed"),
            }
        }));
        Some(admitted)
    }

    /// Finds room for a new connection, which may evict another one, and counts its task as
    /// running. Returns the number of the connection and its admission, or `None` without room.
    fn register_connection(
        &self,
        client_host: String,
        clock: &RequestClock,
    ) -> Option<(u64, Admitted)> {
        let mut state = lock(&self.state);
        state.accepted += 1;
        let number = state.accepted;
        let admitted = state.connections.open(number, client_host, clock.clone())?;
        state.running += 1;

        wake_evicted(state, admitted);
        Some((number, admitted))
    }

    /// Waits for the handshake of the sockets, at most as long as for a header.
    async fn shake_hands(
        &self,
        mut handshake: Handshake,
        accepted: &Accepted,
    ) -> io::Result<BoxStream> {
        let mut timer = None;
        poll_fn(|cx| {
            if let Poll::Ready(result) = handshake.as_mut().poll(cx) {
                return Poll::Ready(result);
            }
            let action = self.next_action(accepted.number, cx);
            if action == Action::Close {
                self.warnings.refused(&accepted.from.0, NO_ROOM);
            }
            if action != Action::Serve {
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }

            // Create the timer only if the handshake has to wait.
            let timer = timer.get_or_insert_with(|| self.start_timer(self.config.header_timeout));
            timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
        })
        .await
    }

    /// Serves the requests of a connection until it ends or is evicted, and then closes it.
    ///
    /// A connection above the normal limits (`is_reserved`) uses a small pool for important
    /// requests. It must send its first request soon, or it is rejected with status 429.
    async fn serve(self: &Arc<Self>, stream: BoxStream, accepted: Accepted) {
        let Accepted { number, from, clock, is_reserved } = accepted;
        // An unread request body must be drained before closing, or the response may be lost.
        let has_unread_body = Arc::new(AtomicBool::new(false));
        let needs_first_request = AtomicBool::new(is_reserved);

        let io = HyperIo::server(stream, self.stall_timeout(), clock.clone());
        let io = OutcomeIo::new(io, clock.clone());
        let service = service_fn(|request| {
            needs_first_request.store(false, Ordering::Relaxed);
            let response = self.begin(number, &from, request, &has_unread_body);
            response.map(Ok::<_, std::convert::Infallible>)
        });
        let mut connection = self.hyper_builder(clock).serve_connection(io, service);

        let mut first_request_timer = is_reserved.then(|| self.start_timer(RESERVE_HEADER_TIMEOUT));

        // Drive hyper until the connection is evicted (`Close`). When the server shuts down
        // (`Finish`), let hyper complete the current request.
        let mut is_shutting_down = false;
        let ending = poll_fn(|cx| {
            let action = self.next_action(number, cx);
            if action == Action::Finish && !is_shutting_down {
                is_shutting_down = true;
                Pin::new(&mut connection).graceful_shutdown();
            }

            // Poll an evicted connection once more, to reject a request that has just arrived.
            let served = Pin::new(&mut connection).poll(cx);
            if action == Action::Close && served.is_pending() {
                return Poll::Ready(Ending::Aborted);
            }

            // The first request cancels the timer. Until then, stay pending while both hyper and
            // the timer are, and abort the connection when the timer fires.
            if !needs_first_request.load(Ordering::Relaxed) {
                first_request_timer = None;
            }
            if served.is_pending()
                && let Some(timer) = &mut first_request_timer
            {
                ready!(timer.as_mut().poll(cx));
                return Poll::Ready(Ending::Aborted);
            }
            served.map(Ending::Finished)
        })
        .await;

        // Take the stream back from hyper, and close it.
        let mut stream = connection.into_parts().io.into_stream();
        match ending {
            Ending::Aborted if needs_first_request.load(Ordering::Relaxed) => {
                self.warnings.refused(&from.0, NO_ROOM);
                refusal::send_too_many_connections(&mut stream);
                self.drain_input(stream, number).await;
            }
            Ending::Aborted => {
                // Try once to close cleanly, without waiting for the client.
                let _ = stream.close().now_or_never();
                refusal::discard_and_drop(stream);
            }
            Ending::Finished(result) => {
                self.close_finished(stream, number, &from, result, &has_unread_body).await;
            }
        }
    }

    /// Closes a connection on which hyper has finished with `result`.
    ///
    /// Closing with unread input would reset the connection, and may lose the response. So the rest
    /// of a malformed request or of an unread body is drained first.
    async fn close_finished(
        &self,
        stream: BoxStream,
        number: u64,
        from: &ClientAddress,
        result: hyper::Result<()>,
        has_unread_body: &AtomicBool,
    ) {
        let is_malformed = result.as_ref().is_err_and(hyper::Error::is_parse);
        if is_malformed {
            self.warnings.refused(&from.0, "its header is malformed or too large");
        }
        if let Err(error) = result {
            tracing::debug!(%error, "a connection failed");
        }

        if is_malformed || has_unread_body.load(Ordering::Relaxed) {
            self.drain_input(stream, number).await;
        }
    }

    /// Converts a request of hyper for the handler: limits the memory for its body, and the time
    /// for which the body may stall. Adds the address of the client.
    fn convert_request(
        &self,
        request: http::Request<hyper::body::Incoming>,
        from: &ClientAddress,
        has_unread_body: &Arc<AtomicBool>,
        share: Arc<Share>,
    ) -> http::Request<Body> {
        let mut request = request.map(|body| {
            let body = TimeoutBody::new(body, self.stall_timeout(), Arc::clone(has_unread_body));
            let runtime = Arc::clone(&self.runtime);
            from_http_body(BudgetedBody::new(body, share, runtime, self.config.stall_timeout))
        });
        request.extensions_mut().insert(from.clone());
        request
    }

    fn start_timer(&self, duration: Duration) -> Pin<Box<dyn Timer>> {
        self.runtime.timer(self.runtime.now() + duration)
    }

    fn stall_timeout(&self) -> StallTimeout {
        StallTimeout::new(Arc::clone(&self.runtime), self.config.stall_timeout)
    }

    /// Returns the settings of hyper for a connection.
    fn hyper_builder(&self, clock: RequestClock) -> http1::Builder {
        let ServerConfig { header_timeout, max_header_bytes, .. } = self.config;
        let idle_timeout = lock(&self.state).idle_timeout;
        let mut builder = http1::Builder::new();
        builder
            .timer(RequestTimer { clock, idle_timeout, header_timeout })
            // The timer replaces this limit.
            .header_read_timeout(header_timeout)
            .max_buf_size(max_header_bytes.max(MIN_HEADER_BYTES))
            .max_headers(MAX_HEADERS)
            .auto_date_header(false);
        builder
    }

    /// Admits or rejects a request on the connection `number` at once, and returns the future of
    /// its response.
    ///
    /// `is_reserved` means that the connection is in the reserve: a small pool beyond the normal
    /// limits, for other servers, health checks, operators and a few writes.
    fn begin(
        self: &Arc<Self>,
        number: u64,
        from: &ClientAddress,
        request: http::Request<hyper::body::Incoming>,
        has_unread_body: &Arc<AtomicBool>,
    ) -> impl Future<Output = http::Response<Body>> + use<> {
        let purpose = self.purpose(&request);
        let share = Share::new(match purpose {
            Purpose::Other | Purpose::Write => &self.client_bodies,
            _ => &self.reserved_bodies,
        });
        let request = self.convert_request(request, from, has_unread_body, Arc::clone(&share));

        // hyper enforces this limit only roughly.
        let is_too_large =
            header_bytes(&request) > self.config.max_header_bytes.max(MIN_HEADER_BYTES);
        let admitted = self.register_request(number, purpose);
        if admitted.is_none() {
            self.warnings.refused(&from.0, NO_ROOM);
        }

        let shared = Arc::clone(self);
        async move {
            let Some(Admitted { is_reserved, .. }) = admitted else {
                return refusal::too_many_connections();
            };
            let mut response = if is_too_large {
                refusal::header_too_large()
            } else {
                shared.respond(request).await
            };
            drop(share);

            if purpose == Purpose::NewServer {
                shared.confirm_server_if_authenticated(number, &response);
            }
            if purpose == Purpose::Write && is_reserved {
                // Close the connection, to make room in the reserve for the next write.
                response.headers_mut().insert(CONNECTION, CLOSE);
            }
            response
        }
    }

    /// Finds room for a request on the connection `number`, which may evict another connection.
    /// Returns `None` if the request must be rejected.
    fn register_request(&self, number: u64, purpose: Purpose) -> Option<Admitted> {
        let mut state = lock(&self.state);
        let admitted = state.connections.begin(number, purpose)?;
        wake_evicted(state, admitted);
        Some(admitted)
    }

    /// Marks a connection as that of another server, if `response` shows that it is one.
    ///
    /// Such connections are evicted last, but any client can claim to be a server. The Raft
    /// transport sets [`PEER_HEADER`] in its response only if it has authenticated the request.
    fn confirm_server_if_authenticated(&self, number: u64, response: &http::Response<Body>) {
        if response.headers().contains_key(PEER_HEADER) {
            lock(&self.state).connections.confirm_server(number);
        }
    }

    /// Classifies a request, which determines whether it may use the reserve.
    fn purpose<B>(&self, request: &http::Request<B>) -> Purpose {
        let path = request.uri().path();
        let is_safe = request.method().is_safe();
        if !is_safe && request.headers().contains_key(PEER_HEADER) {
            return Purpose::NewServer;
        }

        let covers_path = |reserved: &&str| {
            path == *reserved || (reserved.ends_with('/') && path.starts_with(reserved))
        };
        match self.config.reserved_paths.iter().position(covers_path) {
            Some(position) => Purpose::ReservedPath(position),
            None if is_safe => Purpose::Other,
            None => Purpose::Write,
        }
    }

    /// Reads the rest of a rejected request until the client closes the connection. Otherwise, the
    /// system would reset the connection, and the client might report this instead of the response.
    async fn drain_input(&self, mut stream: BoxStream, number: u64) {
        let mut timer = self.start_timer(DISCARD_TIMEOUT);
        let mut buffer = vec![0; DISCARD_BUFFER];
        let mut remaining_bytes = MAX_DISCARDED_BYTES;

        poll_fn(|cx| {
            if self.next_action(number, cx) != Action::Serve || timer.as_mut().poll(cx).is_ready() {
                return Poll::Ready(());
            }

            match ready!(Pin::new(&mut stream).poll_read(cx, &mut buffer)) {
                Ok(read) if (1..=remaining_bytes).contains(&read) => {
                    remaining_bytes -= read;
                    // Let other tasks run.
                    cx.waker().wake_by_ref();
                    Poll::Pending
                }
                // The stream has ended or failed, or the client has sent too much.
                _ => Poll::Ready(()),
            }
        })
        .await;
        refusal::discard_and_drop(stream);
    }

    /// Calls the handler, and adds the date to its response.
    async fn respond(&self, request: http::Request<Body>) -> http::Response<Body> {
        // If the handler panics, only this request fails.
        let handled = AssertUnwindSafe(self.handler.handle(request)).catch_unwind().await;
        let mut response = handled.unwrap_or_else(|_| {
            let mut response = http::Response::new(Body::from("internal error"));
            *response.status_mut() = http::StatusCode::INTERNAL_SERVER_ERROR;
            response
        });

        let date = httpdate::fmt_http_date(self.runtime.wall_clock());
        if let Ok(date) = HeaderValue::try_from(date) {
            response.headers_mut().insert(DATE, date);
        }
        response
    }

    /// Returns what the task of a connection must do. The task is woken when this changes.
    fn next_action(&self, number: u64, cx: &Context<'_>) -> Action {
        let mut state = lock(&self.state);
        state.wakers.insert(number, cx.waker().clone());
        if !state.connections.contains(number) {
            return Action::Close;
        }
        if self.closing.is_set() { Action::Finish } else { Action::Serve }
    }

    fn close(&self) {
        // The flag comes first, so a task that registers too late for its wake-up sees the flag.
        self.closing.set();
        let wakers = std::mem::take(&mut lock(&self.state).wakers);
        for waker in wakers.into_values() {
            waker.wake();
        }
    }
}

/// Counts a task as running until it is dropped.
struct RunningTask {
    shared: Arc<SharedServer>,
    /// The number of the connection that the task serves. `None` for the accepting task.
    connection: Option<u64>,
}

impl Drop for RunningTask {
    fn drop(&mut self) {
        let mut state = lock(&self.shared.state);
        if let Some(number) = self.connection {
            state.wakers.remove(&number);
            state.connections.close(number);
        }
        state.running -= 1;
        let is_last = state.running == 0;
        debug_assert!(!is_last || state.connections.is_empty(), "a connection is left");
        drop(state);

        if is_last {
            self.shared.all_ended.set();
        }
    }
}

const NO_ROOM: &str = "too many connections; if this load is normal, raise max_connections and \
                       max_connections_per_client of the ServerConfig";
const CLOSE: HeaderValue = HeaderValue::from_static("close");
/// Marks the requests of the HTTP transport, whose path the application selects, and its responses
/// to servers that know the secret.
const PEER_HEADER: &str = "x-kontiki-peer";
/// The maximum time until the first header of a connection in the reserve is complete.
const RESERVE_HEADER_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_HEADERS: usize = 100;
/// The default of [`Server::idle_timeout`]. Load balancers usually keep idle connections for 60
/// seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The maximum time for which the rest of a rejected request is read.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of bytes that are read of it.
const MAX_DISCARDED_BYTES: usize = 256 << 20;
const DISCARD_BUFFER: usize = 16 << 10;
/// Minimum that hyper accepts.
const MIN_HEADER_BYTES: usize = 8 << 10;
/// Pause after a failed accept. An immediate retry would probably fail too.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use futures::io::AsyncReadExt as _;

    use super::*;
    use crate::runtime::sim::Sim;

    struct Hello;

    #[async_trait]
    impl Handler for Hello {
        async fn handle(&self, _: http::Request<Body>) -> http::Response<Body> {
            http::Response::new(Body::from("hello"))
        }
    }

    #[test]
    fn closed_connections_leave_no_state() {
        let sim = Sim::new(1);
        let (server, client) = (sim.process(1), sim.process(2));
        let talk = async move {
            let (runtime, config) = (server.clone(), ServerConfig::default());
            let server = Server::bind(runtime, server, "a:1", Arc::new(Hello), config).await;
            let server = server.unwrap();
            for _ in 0..50 {
                let mut stream = client.dial("a:1").await.unwrap();
                stream.write_all(b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n").await.unwrap();
                stream.read_to_end(&mut Vec::new()).await.unwrap();
            }
            client.timer(client.now() + Duration::from_secs(1)).await;
            let state = lock(&server.shared.state);
            assert!(state.wakers.is_empty());
            assert!(state.running == 1 && state.connections.is_empty());
        };
        sim.run_until(Duration::from_secs(60), talk).unwrap();
    }
}
