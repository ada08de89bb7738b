//! Connections that have ended leave no tasks, descriptors or entries in the lists of the server.

use std::time::Duration;

use futures::io::AsyncWriteExt as _;
use kontiki::http::{Body, Client, ServerConfig};
use kontiki::runtime::Runtime as _;

use super::{ADDRESS, get, pause, read_all, status, with_server};

/// Each one leaves a connection in another state.
const BEGINNINGS: [&str; 10] = [
    "",
    "GET ",
    "no HTTP\r\n\r\n",
    "GET / HTTP/1.1\r\n\r\n",
    "GET /live HTTP/1.1\r\n\r\n",
    "GET /panic HTTP/1.1\r\n\r\n",
    "GET /stream HTTP/1.1\r\n\r\n",
    "GET /wait HTTP/1.1\r\n\r\n",
    "PUT / HTTP/1.1\r\nContent-Length: 9\r\n\r\nx",
    "POST /raft HTTP/1.1\r\nX-Kontiki-Peer: 1\r\nContent-Length: 9\r\n\r\nx",
];

#[test]
fn limits_are_the_same_after_closed_connections() {
    let config = ServerConfig {
        max_connections_per_client: 2,
        max_reserved_connections: 4,
        ..ServerConfig::default()
    };
    with_server(config, |mut harness| async move {
        let usage = || (harness.sim.tasks(1), harness.sim.descriptors(1));
        let before = usage();
        for beginning in BEGINNINGS {
            // Some are ordinary, some in the reserve, and some are replaced.
            let mut earlier = Vec::new();
            for _ in 0..8 {
                earlier.push(harness.send(beginning).await);
            }
            pause(&harness.client, 500).await;
            drop(earlier);
            pause(&harness.client, 500).await;
            assert_eq!(usage(), before, "{beginning:?}");

            let _first = harness.send(&get("/wait")).await;
            assert_eq!(status(&harness.request(&get("/")).await), "200", "{beginning:?}");
            let _second = harness.send(&get("/wait")).await;
            pause(&harness.client, 500).await;
            assert_eq!(status(&harness.request(&get("/")).await), "429", "{beginning:?}");
        }
        // The last task asserts that the lists are empty.
        harness.server.take().unwrap().shutdown().await;
        assert_eq!((harness.sim.tasks(1), harness.sim.descriptors(1)), (0, 0));
    });
}

#[test]
fn silent_clients_leave_nothing() {
    with_server(ServerConfig::default(), |harness| async move {
        let usage = || (harness.sim.tasks(1), harness.sim.descriptors(1));
        let (before, mut open) = (usage(), Vec::new());
        for beginning in BEGINNINGS.into_iter().filter(|text| !text.contains("/wait")) {
            open.push(harness.send(beginning).await);
        }
        pause(&harness.client, 100_000).await;
        assert_eq!(usage(), before);
    });
}

#[test]
fn replaced_connections_are_closed() {
    let config = ServerConfig { max_connections: 2, ..ServerConfig::default() };
    with_server(config, |harness| async move {
        let mut open = Vec::new();
        for _ in 0..20 {
            open.push(harness.send("GET / HTTP/1.1\r\n\r\n").await);
            pause(&harness.client, 6_000).await;
            assert!(harness.sim.descriptors(1) <= 2);
        }
        open[19].write_all(get("/").as_bytes()).await.unwrap();
        assert_eq!(read_all(&mut open[19]).await.matches("HTTP/1.1 200").count(), 2);
    });
}

#[test]
fn dropped_client_and_requests_leave_nothing() {
    with_server(ServerConfig::default(), |harness| async move {
        let (process, _server) = (&harness.client, harness.server);
        let usage = || [1, 2].map(|n| (harness.sim.tasks(n), harness.sim.descriptors(n)));
        let before = usage();
        let client = Client::new(process.clone(), process.clone());
        for path in ["/wait", "/stream", "/large", "/"] {
            let request = http::Request::get(path).body(Body::empty()).unwrap();
            let limit = process.timer(process.now() + Duration::from_secs(1));
            drop(futures::future::select(Box::pin(client.send(ADDRESS, request, 9)), limit).await);
        }
        drop(client);
        pause(process, 1_000).await;
        assert_eq!(usage(), before);
    });
}
