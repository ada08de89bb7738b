//! Requests that wait leave room for other servers, probes and operators.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use futures::io::AsyncWriteExt as _;
use http::{Request, Response};
use kontiki::http::{Body, Handler, Server, ServerConfig};
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{BoxStream, Net as _};
use kontiki::{LogId, Node, State};
use kontiki_transport_http::Http;

use super::{Harness, get, pause, read_all, status, with_server};

const PUT: &str = "PUT / HTTP/1.1\r\nConnection: close\r\nContent-Length: 1\r\n\r\nx";
/// Requests that occupy their connections.
const WAITING: [&str; 9] = [
    "",
    "GET ",
    "GET /wait HTTP/1.1\r\n\r\n",
    "GET /stream HTTP/1.1\r\n\r\n",
    "GET /v1/operator/snapshot HTTP/1.1\r\n\r\n",
    "PUT / HTTP/1.1\r\nContent-Length: 9\r\n\r\nx",
    "PUT /v1/operator/snapshot HTTP/1.1\r\nContent-Length: 9\r\n\r\nx",
    "PUT / HTTP/1.1\r\nX-Kontiki-Peer: 1\r\n\r\n",
    "POST /raft HTTP/1.1\r\nX-Kontiki-Peer: 1\r\nContent-Length: 9\r\n\r\nx",
];

fn small() -> ServerConfig {
    ServerConfig { max_connections: 4, max_reserved_connections: 8, ..ServerConfig::default() }
}

async fn occupy(harness: &Harness, request: &str, count: usize) -> Vec<BoxStream> {
    let mut open = Vec::new();
    for _ in 0..count {
        open.push(harness.send(request).await);
    }
    pause(&harness.client, 100).await;
    open
}

/// All requests come from one address, as behind a proxy.
#[test]
fn probes_and_operators_get_responses() {
    let crowded = ServerConfig { max_connections: 256, max_connections_per_client: 4, ..small() };
    for config in [small(), crowded] {
        for waiting in WAITING {
            with_server(config.clone(), move |harness| async move {
                let _open = occupy(&harness, waiting, 30).await;
                assert!(harness.sim.descriptors(1) <= 4 + 8, "{waiting:?}");
                for path in ["/live", "/ready", "/metrics", "/v1/metrics?a", "/v1/operator/raft/a"]
                {
                    let response = harness.request(&get(path)).await;
                    assert_eq!(status(&response), "200", "{path} with {waiting:?}");
                }
            });
        }
    }
}

#[test]
fn reserve_includes_the_whole_operator_api() {
    with_server(small(), |harness| async move {
        let _open = occupy(&harness, &get("/wait"), 4).await;
        let page = include_str!("../../../docs/operator-api.md");
        let paths = page.split("`GET ").skip(1).filter_map(|rest| rest.split('`').next());
        for path in paths.filter(|path| !path.ends_with("snapshot")) {
            assert_eq!(status(&harness.request(&get(path)).await), "200", "{path}");
        }
    });
}

#[test]
fn other_paths_can_be_reserved() {
    let config = ServerConfig { reserved_paths: &["/a", "/b/"], ..small() };
    with_server(config, |harness| async move {
        let _open = occupy(&harness, &get("/wait"), 4).await;
        for (path, expected) in [("/a", "200"), ("/b/c", "200"), ("/a/c", "429"), ("/live", "429")]
        {
            assert_eq!(status(&harness.request(&get(path)).await), expected, "{path}");
        }
    });
}

#[test]
fn rejected_request_has_no_effect() {
    with_server(small(), |harness| async move {
        let _open = occupy(&harness, &get("/wait"), 4).await;
        // The connection was admitted for a probe.
        let responses = harness.request("GET /live HTTP/1.1\r\n\r\nGET / HTTP/1.1\r\n\r\n").await;
        let (probe, other) = responses.rsplit_once("HTTP/1.1 ").unwrap();
        assert!(status(probe) == "200" && other.starts_with("429"), "{responses}");
        assert!(other.ends_with("please rate limit your calls\n"), "{responses}");
        assert_eq!(harness.echo.handled.load(Ordering::SeqCst), 4 + 1);
    });
}

#[test]
fn writes_use_a_quarter_of_the_reserve() {
    with_server(small(), |harness| async move {
        let _polls = occupy(&harness, &get("/wait"), 4).await;
        assert_eq!(status(&harness.request(PUT).await), "200");
        let mut slow = occupy(&harness, "PUT / HTTP/1.1\r\nContent-Length: 1\r\n\r\n", 2).await;
        assert_eq!(status(&harness.request(PUT).await), "429");
        // A write that has begun is not replaced.
        let _silent = occupy(&harness, "", 30).await;
        slow[0].write_all(b"x").await.unwrap();
        assert_eq!(status(&read_all(&mut slow[0]).await), "200");
    });
}

#[test]
fn connection_of_a_server_is_not_replaced() {
    for waiting in WAITING {
        with_server(small(), move |harness| async move {
            let mut server = harness.send("POST /raft HTTP/1.1\r\nX-Kontiki-Peer: 1\r\n\r\n").await;
            pause(&harness.client, 1_000).await;
            let _open = occupy(&harness, waiting, 30).await;
            let last = b"POST /raft HTTP/1.1\r\nX-Kontiki-Peer: 1\r\nConnection: close\r\n\r\n";
            server.write_all(last).await.unwrap();
            let responses = read_all(&mut server).await;
            assert_eq!(responses.matches("HTTP/1.1 200").count(), 2, "{waiting:?}");
        });
    }
}

#[test]
fn new_connection_is_not_replaced_before_its_request() {
    with_server(small(), |harness| async move {
        let _polls = occupy(&harness, &get("/wait"), 3).await;
        let mut probe = harness.send("").await;
        let _next = occupy(&harness, &get("/wait"), 1).await;
        probe.write_all(get("/live").as_bytes()).await.unwrap();
        assert_eq!(status(&read_all(&mut probe).await), "200");
    });
}

#[derive(Clone, serde::Deserialize, serde::Serialize)]
struct Nothing;

impl State for Nothing {
    type Command = ();
    type Response = ();
    fn apply(&mut self, _: LogId, (): ()) {}
}

/// Serves other servers at a path of the application. All other requests wait forever.
struct Front(Arc<dyn Handler>);

#[async_trait]
impl Handler for Front {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        match request.uri().path() {
            "/internal" => self.0.handle(request).await,
            _ => std::future::pending().await,
        }
    }
}

/// The clients come first, and have the addresses of the servers.
#[test]
fn cluster_forms_while_clients_wait() {
    let sim = Sim::new(3);
    let simulation = sim.clone();
    let run = async move {
        let address = |n: u64| format!("db-{n}:80");
        let (mut nodes, mut servers, mut polls) = (Vec::new(), Vec::new(), Vec::new());
        for n in 1..=3 {
            let (process, at) = (simulation.process(n), address(n));
            let http = Http::new("the secret of the test").advertise(&at).path("/internal");
            let front = Arc::new(Front(http.handler()));
            servers.push(Server::bind(process.clone(), process.clone(), &at, front, small()).await);
            for from in (1..=3).cycle().take(30) {
                let mut poll = simulation.process(from).dial(&at).await.unwrap();
                poll.write_all(get("/wait").as_bytes()).await.unwrap();
                polls.push(poll);
            }
            let builder = Node::builder(process, Nothing).in_memory().transport(http);
            nodes.push(builder.cluster((1..=3).map(address)).start().await.unwrap());
        }
        for node in &nodes {
            node.ready(Duration::from_secs(60)).await.unwrap();
            node.propose(&()).await.unwrap();
        }
    };
    sim.run_until(Duration::from_secs(600), run).unwrap();
}
