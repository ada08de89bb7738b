//! Tests of the HTTP server in virtual time, and of the tower adapter.

mod bodies;
mod client;
mod pools;
mod refusals;
mod remains;
mod reserve;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use http::{Method, Request, Response, StatusCode};
use kontiki::http::{Body, Handler, Server, ServerConfig, Tower};
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{BoxStream, Net, Runtime};
use tower_service::Service as _;

/// `GET /slow` takes three seconds, `GET /wait` forever, `GET /panic` panics, `GET /large` returns
/// 1 MiB, and `GET /stream` never ends. Other requests return the length of their body.
struct Echo {
    process: Arc<SimProcess>,
    handled: AtomicUsize,
}

#[async_trait]
impl Handler for Echo {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        self.handled.fetch_add(1, Ordering::SeqCst);
        match (request.method(), request.uri().path()) {
            (&Method::GET, "/slow") => pause(&self.process, 3_000).await,
            (&Method::GET, "/panic") => panic!("expected panic"),
            (&Method::GET, "/large") => return Response::new(Body::from(vec![b'x'; 1 << 20])),
            (&Method::GET, "/stream" | "/v1/operator/snapshot") => {
                return Response::new(Body::Stream(Box::pin(futures::io::repeat(b'x'))));
            }
            (&Method::GET, "/wait") => std::future::pending().await,
            (&Method::DELETE, _) => return Response::new(Body::from("unread")),
            _ => {}
        }
        let is_transport = request.uri().path() == "/raft";
        let collected = request.into_body().collect(1 << 20).await;
        let mut response = Response::new(Body::from(match &collected {
            Ok(bytes) => bytes.len().to_string(),
            Err(error) => error.to_string(),
        }));
        if collected.is_err() {
            *response.status_mut() = StatusCode::BAD_REQUEST;
        } else if is_transport {
            response.headers_mut().insert("x-kontiki-peer", 1.into());
        }
        response
    }
}

struct Harness {
    sim: Sim,
    client: Arc<SimProcess>,
    echo: Arc<Echo>,
    server: Option<Server>,
}

const ADDRESS: &str = "server:80";
const NOT_APPLIED: &str = "\r\nkontiki-outcome: not-applied\r\n";

fn with_server<F: Future<Output = ()> + Send + 'static>(
    config: ServerConfig,
    test: impl FnOnce(Harness) -> F + Send + 'static,
) {
    let sim = Sim::new(3);
    let simulation = sim.clone();
    let run = async move {
        let process = simulation.process(1);
        let echo = Arc::new(Echo { process: process.clone(), handled: AtomicUsize::new(0) });
        let server = Server::bind(process.clone(), process, ADDRESS, echo.clone(), config).await;
        let client = simulation.process(2);
        test(Harness { sim: simulation, client, echo, server: Some(server.unwrap()) }).await;
    };
    sim.run_until(Duration::from_secs(600), run).unwrap();
}

async fn pause(process: &SimProcess, ms: u64) {
    process.timer(process.now() + Duration::from_millis(ms)).await;
}

impl Harness {
    /// Connects and sends `bytes`.
    async fn send(&self, bytes: &str) -> BoxStream {
        let mut stream = self.client.dial(ADDRESS).await.unwrap();
        stream.write_all(bytes.as_bytes()).await.unwrap();
        stream
    }

    /// Connects, sends `bytes`, and returns everything received until the connection is closed.
    async fn request(&self, bytes: &str) -> String {
        read_all(&mut self.send(bytes).await).await
    }

    async fn seconds(&self, task: impl Future<Output = ()>) -> u64 {
        let began = self.sim.elapsed();
        task.await;
        (self.sim.elapsed() - began).as_secs()
    }
}

async fn read_all(stream: &mut BoxStream) -> String {
    let mut bytes = Vec::new();
    // An aborted connection may end with an error. Bytes received earlier still count.
    let _ = stream.read_to_end(&mut bytes).await;
    String::from_utf8(bytes).unwrap()
}

fn status(response: &str) -> &str {
    response.split(' ').nth(1).unwrap_or("none")
}

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
}

#[test]
fn panic_affects_only_one_pipelined_request() {
    with_server(ServerConfig::default(), |harness| async move {
        let put = "PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabc";
        let panic = "GET /panic HTTP/1.1\r\nHost: x\r\n\r\n";
        let responses = harness.request(&format!("{put}{panic}{}", get("/"))).await;
        let found: Vec<&str> = responses.split("HTTP/1.1 ").skip(1).map(|one| &one[..3]).collect();
        assert_eq!(found, ["200", "500", "200"], "{responses}");
        assert!(responses.contains("\r\n\r\n3HTTP"), "{responses}");
        assert_eq!(responses.matches("\r\ndate: ").count(), 3);
    });
}

#[test]
fn slow_headers_time_out() {
    with_server(ServerConfig::default(), |harness| async move {
        for sent in ["G", "GET / HTTP/1.1\r\nHo"] {
            let mut stream = harness.send("").await;
            pause(&harness.client, 30_000).await;
            // The time begins with the first byte.
            stream.write_all(sent.as_bytes()).await.unwrap();
            let took = harness.seconds(async { drop(read_all(&mut stream).await) }).await;
            assert!((9..12).contains(&took), "{sent:?}: closed after {took} s");
        }
        // Single bytes with pauses do not extend the time.
        let mut stream = harness.send("GET / HTTP/1.1\r\nX: ").await;
        let took = harness.seconds(async {
            while stream.write_all(b"x").await.is_ok() {
                pause(&harness.client, 1_000).await;
            }
        });
        assert!((9..13).contains(&took.await));
    });
}

/// Load balancers use a connection again after up to a minute.
#[test]
fn idle_connections_time_out_after_the_idle_timeout() {
    for (idle_timeout, seconds) in [(None, 75), (Some(Duration::from_secs(150)), 150)] {
        with_server(ServerConfig::default(), move |mut harness| async move {
            if let Some(limit) = idle_timeout {
                harness.server = harness.server.map(|server| server.idle_timeout(limit));
            }
            let request = "GET / HTTP/1.1\r\nHost: x\r\n\r\n";
            for sent in ["", request] {
                let mut stream = harness.send(sent).await;
                let took = harness.seconds(async { drop(read_all(&mut stream).await) }).await;
                assert!((seconds - 1..=seconds).contains(&took), "{sent:?}: after {took} s");
            }
            let mut stream = harness.send(request).await;
            pause(&harness.client, 1_000 * (seconds - 5)).await;
            stream.write_all(get("/").as_bytes()).await.unwrap();
            assert_eq!(read_all(&mut stream).await.matches("HTTP/1.1 200").count(), 2);
        });
    }
}

/// Before, this was the only way to keep idle connections open behind a load balancer.
#[test]
fn long_header_timeout_also_keeps_idle_connections_open() {
    let config = ServerConfig { header_timeout: Duration::from_secs(90), ..Default::default() };
    with_server(config, |harness| async move {
        let mut stream = harness.send("").await;
        let took = harness.seconds(async { drop(read_all(&mut stream).await) }).await;
        assert!((89..=90).contains(&took), "closed after {took} s");
    });
}

#[test]
fn stalled_request_body_times_out() {
    with_server(ServerConfig::default(), |harness| async move {
        let head = "PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\nabc";
        let mut stalled = harness.send(head).await;
        let took = harness.seconds(async {
            let response = read_all(&mut stalled).await;
            assert!(status(&response) == "400" && response.ends_with("timed out"), "{response}");
        });
        assert!((29..32).contains(&took.await));
        let mut slow = harness.send(head).await;
        let took = harness.seconds(async {
            while slow.write_all(b"x").await.is_ok() {
                pause(&harness.client, 1_000).await;
            }
        });
        assert!((29..40).contains(&took.await));
    });
}

#[test]
fn steady_request_body_has_no_time_limit() {
    with_server(ServerConfig::default(), |harness| async move {
        let head =
            "PUT / HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 240000\r\n\r\n";
        let mut steady = harness.send(head).await;
        for _ in 0..60 {
            pause(&harness.client, 2_000).await;
            steady.write_all(&[b'x'; 4_000]).await.unwrap();
        }
        let response = read_all(&mut steady).await;
        assert!(response.ends_with("240000"), "{response}");
    });
}

#[test]
fn client_that_does_not_read_is_disconnected() {
    with_server(ServerConfig::default(), |mut harness| async move {
        let mut client = harness.send("GET /large HTTP/1.1\r\nHost: x\r\n\r\n").await;
        // The shutdown completes only after this connection has been closed.
        let server = harness.server.take().unwrap();
        let took = harness.seconds(async {
            pause(&harness.client, 1_000).await;
            server.shutdown().await;
        });
        assert!((29..33).contains(&took.await));
        assert!(read_all(&mut client).await.len() < 1 << 20);
    });
}

/// P43.
#[test]
fn header_size_is_limited() {
    let mut config = ServerConfig::default();
    config.max_header_bytes = 16 << 10;
    with_server(config, |harness| async move {
        let long = format!("GET / HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(20 << 10));
        assert_eq!(status(&harness.request(&long).await), "431");
        let many = format!("GET / HTTP/1.1\r\n{}\r\n", "X: y\r\n".repeat(101));
        assert_eq!(status(&harness.request(&many).await), "431");
        let path = format!("/{}", "x".repeat(8 << 10));
        assert_eq!(status(&harness.request(&get(&path)).await), "200");
        assert_eq!(harness.echo.handled.load(Ordering::SeqCst), 1);
    });
}

#[test]
fn ambiguous_requests_are_rejected() {
    with_server(ServerConfig::default(), |harness| async move {
        for head in [
            "Content-Length: 3\r\nContent-Length: 4",
            "Content-Length: 3, 4",
            "Content-Length: +3",
            "Content-Length: -1",
            "Transfer-Encoding: chunked, identity",
            "Content-Length : 3",
            " folded: x",
        ] {
            let request = format!("PUT / HTTP/1.1\r\nHost: x\r\n{head}\r\n\r\nabc{}", get("/"));
            let response = harness.request(&request).await;
            assert_eq!(status(&response), "400", "{head}: {response}");
        }
        assert_eq!(harness.echo.handled.load(Ordering::SeqCst), 0);
        // With both headers, the chunked encoding counts. The next request follows the last chunk.
        let both = "PUT / HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\nTransfer-Encoding: chunked";
        let responses =
            harness.request(&format!("{both}\r\n\r\n1\r\na\r\n0\r\n\r\n{}", get("/"))).await;
        assert!(responses.contains("\r\n\r\n1"), "{responses}");
        assert!(harness.echo.handled.load(Ordering::SeqCst) <= 2);
        for garbage in ["\u{16}\u{3}\u{1}\u{2}", "hello\r\n\r\n", "GET / HTTP/9.9\r\n\r\n"] {
            assert_ne!(status(&harness.request(garbage).await), "200", "{garbage}");
        }
    });
}

#[test]
fn unread_body_does_not_keep_the_connection_open() {
    with_server(ServerConfig::default(), |harness| async move {
        let head = "DELETE / HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\nabc";
        let took = harness.seconds(async {
            let response = harness.request(head).await;
            assert!(response.ends_with("unread"), "{response}");
        });
        assert!(took.await < 2);
    });
}

/// The client sends the whole body before it reads the response.
#[test]
fn client_that_sends_a_rejected_body_receives_the_response() {
    with_server(ServerConfig::default(), |harness| async move {
        let length = 1 << 20;
        let head = format!("DELETE / HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
        let mut stream = harness.send(&head).await;
        stream.write_all(&vec![b'x'; length]).await.unwrap();
        assert!(read_all(&mut stream).await.ends_with("unread"));
        let mut stream = harness.send("no HTTP\r\n\r\n").await;
        stream.write_all(&vec![b'x'; length]).await.unwrap();
        assert_eq!(status(&read_all(&mut stream).await), "400");
        // The server does not read a body without an end.
        let mut stream = harness.send(&head.replace("Length: ", "Length: 1000")).await;
        let took = harness.seconds(async {
            while stream.write_all(b"x").await.is_ok() {
                pause(&harness.client, 100).await;
            }
        });
        assert!((4..=6).contains(&took.await));
    });
}

#[test]
fn new_connection_replaces_the_longest_idle_one() {
    let mut config = ServerConfig::default();
    config.max_connections_per_client = 2;
    with_server(config, |harness| async move {
        let request = "GET / HTTP/1.1\r\nHost: x\r\n\r\n";
        let (mut first, mut second) = (harness.send(request).await, harness.send("").await);
        pause(&harness.client, 1_000).await;
        second.write_all(request.as_bytes()).await.unwrap();
        pause(&harness.client, 11_000).await;
        assert_eq!(status(&harness.request(&get("/")).await), "200");
        assert_eq!(status(&read_all(&mut first).await), "200", "the first connection was closed");
        second.write_all(get("/").as_bytes()).await.unwrap();
        assert_eq!(read_all(&mut second).await.matches("HTTP/1.1 200").count(), 2);
    });
}

#[test]
fn connections_per_client_are_limited() {
    let mut config = ServerConfig::default();
    config.max_connections_per_client = 2;
    with_server(config, |harness| async move {
        let (first, second) = (harness.send("GET ").await, harness.send("GET ").await);
        pause(&harness.client, 10).await;
        let rejected = read_all(&mut harness.client.dial(ADDRESS).await.unwrap()).await;
        let head = "HTTP/1.1 429 Too Many Requests\r\nContent-Type: text/plain\r\n\
                    Connection: close\r\nContent-Length: 81\r\n\
                    kontiki-outcome: not-applied\r\n\r\n";
        assert!(rejected.starts_with(head), "{rejected}");
        assert!(rejected.ends_with("please rate limit your calls\n"), "{rejected}");
        // Other clients are not affected, and closed connections make room for new ones.
        let mut other = harness.sim.process(3).dial(ADDRESS).await.unwrap();
        other.write_all(get("/").as_bytes()).await.unwrap();
        assert_eq!(status(&read_all(&mut other).await), "200");
        drop((first, second));
        pause(&harness.client, 10).await;
        assert_eq!(status(&harness.request(&get("/")).await), "200");
    });
}

#[test]
fn total_connections_are_limited() {
    let mut config = ServerConfig::default();
    config.max_connections = 2;
    with_server(config, |harness| async move {
        let _held = (harness.send("GET ").await, harness.send("GET ").await);
        pause(&harness.client, 10).await;
        let rejected = read_all(&mut harness.sim.process(3).dial(ADDRESS).await.unwrap()).await;
        assert_eq!(status(&rejected), "429");
    });
}

#[test]
fn shutdown_completes_current_requests() {
    with_server(ServerConfig::default(), |mut harness| async move {
        let mut slow = harness.send("GET /slow HTTP/1.1\r\nHost: x\r\n\r\n").await;
        let mut idle = harness.send("GET / HTTP/1.1\r\nHost: x\r\n\r\n").await;
        let mut silent = harness.send("").await;
        pause(&harness.client, 100).await;
        let server = harness.server.take().unwrap();
        let took = harness.seconds(async {
            server.shutdown().await;
        });
        assert_eq!(took.await, 2, "the duration of the slow request");
        assert_eq!(status(&read_all(&mut slow).await), "200");
        assert_eq!(status(&read_all(&mut idle).await), "200");
        assert_eq!(read_all(&mut silent).await, "");
        let rejected = harness.client.dial(ADDRESS).await.err().unwrap();
        assert_eq!(rejected.kind(), std::io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn dropped_server_releases_its_address() {
    with_server(ServerConfig::default(), |mut harness| async move {
        let mut slow = harness.send("GET /slow HTTP/1.1\r\nHost: x\r\n\r\n").await;
        pause(&harness.client, 100).await;
        drop(harness.server.take());
        pause(&harness.client, 100).await;
        assert!(harness.client.dial(ADDRESS).await.is_err());
        assert_eq!(status(&read_all(&mut slow).await), "200", "the current request completes");
    });
}

#[test]
fn handler_works_as_a_tower_service() {
    with_server(ServerConfig::default(), |harness| async move {
        let mut tower = Tower::new(harness.echo.clone());
        let request = Request::put("/").body(Body::from("abcd")).unwrap();
        let response = tower.call(request).await.unwrap();
        assert_eq!(response.into_body().collect(10).await.unwrap(), "4");
    });
}
