//! The limits of the HTTP server, with connections in memory and in virtual time.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use axum::{Router, middleware, routing::put, serve::Listener};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout};

#[path = "../src/connections.rs"]
mod connections;

#[tokio::test(start_paused = true)]
async fn full_server_rejects_clients_and_responds_to_probes() {
    for request in ["", WRITE, HANGING, INCOMPLETE] {
        let server = Server::start();
        let mut clients = Vec::new();
        for _ in 0..MAX_CONNECTIONS + 2 {
            clients.push(server.send(request).await);
        }

        let began = Instant::now();
        assert!(receive(&mut server.send(LIVE).await).await.starts_with(OK));
        assert!(began.elapsed() < Duration::from_secs(1));

        // Idle connections would make room.
        let are_busy = [HANGING, INCOMPLETE].contains(&request);
        for rejected in [WRITE, INCOMPLETE, ""].into_iter().filter(|_| are_busy) {
            let rejection = receive(&mut server.send(rejected).await).await;
            for part in ["HTTP/1.1 503", "kontiki-outcome: not-applied", "connection: close"] {
                assert!(rejection.contains(part), "{rejection}");
            }
        }

        drop(clients);
        sleep(Duration::from_millis(1)).await;
        assert!(receive(&mut server.send(WRITE).await).await.starts_with(OK));
    }
}

#[tokio::test(start_paused = true)]
async fn longest_idle_connection_makes_room_for_a_new_client() {
    for request in ["", WRITE] {
        let server = Server::start();
        let mut busy = server.send(HANGING).await;
        let mut idle = VecDeque::new();
        for _ in 1..MAX_CLIENTS {
            sleep(Duration::from_millis(10)).await;
            idle.push_back(server.send_and_await_response(request).await);
        }

        for _ in 0..2 * MAX_CONNECTIONS {
            sleep(Duration::from_secs(1)).await;
            idle.push_back(server.send_and_await_response(WRITE).await);

            let began = Instant::now();
            assert_eq!(receive(&mut idle.pop_front().unwrap()).await, "");
            assert_eq!(began.elapsed(), Duration::ZERO);
        }
        assert!(timeout(Duration::from_secs(1), receive(&mut busy)).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn client_that_stops_reading_loses_its_connection() {
    let server = Server::start();
    let mut client = server.send(LARGE).await;
    sleep(Duration::from_secs(76)).await;

    let mut received = Vec::new();
    client.read_to_end(&mut received).await.unwrap();
    assert!(received.len() < LARGE_BYTES);
}

#[tokio::test(start_paused = true)]
async fn connection_is_closed_only_after_a_long_idle_time() {
    let server = Server::start();
    let mut client = server.send("").await;
    for _ in 0..3 {
        sleep(Duration::from_secs(74)).await;
        client.write_all(WRITE.as_bytes()).await.unwrap();
        assert!(receive(&mut client).await.starts_with(OK));
    }

    let last_use = Instant::now();
    assert_eq!(receive(&mut client).await, "");
    assert_eq!(last_use.elapsed().as_secs(), 75);
}

#[tokio::test(start_paused = true)]
async fn incomplete_request_does_not_keep_its_connection() {
    let server = Server::start();
    let mut client = server.send(INCOMPLETE).await;
    assert!(receive(&mut client).await.starts_with("HTTP/1.1 400"));
    assert_eq!(receive(&mut client).await, "");
}

#[tokio::test(start_paused = true)]
async fn handler_runs_until_its_client_disconnects() {
    let server = Server::start();
    let client = server.send(HANGING).await;
    sleep(Duration::from_secs(200)).await;
    assert_eq!(server.handler.available_permits(), 0);

    drop(client);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(server.handler.available_permits(), 1);
}

struct Server {
    backlog: mpsc::UnboundedSender<DuplexStream>,
    /// The handler of [`HANGING`] holds the only permit.
    handler: Arc<Semaphore>,
}

impl Server {
    fn start() -> Self {
        let handler = Arc::new(Semaphore::new(1));
        let permits = Arc::clone(&handler);
        let hang = move |_: String| async move {
            let _permit = permits.acquire().await;
            pending::<()>().await;
        };
        let app = Router::new()
            .route("/write", put(|_: String| async {}))
            .route("/hang", put(hang))
            .route("/large", put(|| async { vec![0; LARGE_BYTES] }))
            .route_layer(middleware::from_fn(connections::reject_on_reserve))
            .fallback(|| async {});

        let (backlog, streams) = mpsc::unbounded_channel();
        tokio::spawn(connections::serve(Backlog(streams), app, MAX_CONNECTIONS, pending::<()>()));
        Self { backlog, handler }
    }

    /// Sends `request` on a new connection.
    async fn send(&self, request: &str) -> DuplexStream {
        let (mut client, server) = duplex(1024);
        client.write_all(request.as_bytes()).await.unwrap();
        self.backlog.send(server).unwrap();
        client
    }

    /// Like [`Self::send`], but a request must succeed.
    async fn send_and_await_response(&self, request: &str) -> DuplexStream {
        let mut client = self.send(request).await;
        if !request.is_empty() {
            assert!(receive(&mut client).await.starts_with(OK));
        }
        client
    }
}

struct Backlog(mpsc::UnboundedReceiver<DuplexStream>);

impl Listener for Backlog {
    type Io = DuplexStream;
    type Addr = ();

    async fn accept(&mut self) -> (DuplexStream, ()) {
        match self.0.recv().await {
            Some(stream) => (stream, ()),
            None => pending().await,
        }
    }

    fn local_addr(&self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Returns the next response, or an empty text if the server has closed the connection.
async fn receive(client: &mut DuplexStream) -> String {
    let mut bytes = Vec::with_capacity(1024);
    timeout(Duration::from_secs(100), client.read_buf(&mut bytes)).await.unwrap().unwrap();
    String::from_utf8(bytes).unwrap()
}

const MAX_CONNECTIONS: usize = 8;
const MAX_CLIENTS: usize = 6;
const LARGE_BYTES: usize = 1 << 20;
const LARGE: &str = "PUT /large HTTP/1.1\r\nContent-Length: 0\r\n\r\n";
const HANGING: &str = "PUT /hang HTTP/1.1\r\nContent-Length: 4\r\n\r\ntrue";
const INCOMPLETE: &str = "PUT /write HTTP/1.1\r\nContent-Length: 4\r\n\r\n";
const LIVE: &str = "GET /live HTTP/1.1\r\n\r\n";
const WRITE: &str = "PUT /write HTTP/1.1\r\nContent-Length: 4\r\n\r\ntrue";
const OK: &str = "HTTP/1.1 200";
