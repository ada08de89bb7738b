//! All clients share one address, as behind a load balancer.

use std::sync::atomic::Ordering;

use futures::channel::oneshot;
use futures::future::join_all;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::http::ServerConfig;
use kontiki::runtime::{BoxStream, Net as _, Runtime as _};

use super::{ADDRESS, Harness, NOT_APPLIED, get, pause, read_all, status, with_server};

const PUT: &str = "PUT / HTTP/1.1\r\nContent-Length: 1\r\n\r\nx";

/// Returns the next response, as soon as its body has begun.
async fn next_response(stream: &mut BoxStream) -> String {
    let mut response = String::new();
    let mut buffer = [0; 512];
    while response.split_once("\r\n\r\n").is_none_or(|(_, body)| body.is_empty()) {
        let read = stream.read(&mut buffer).await.unwrap();
        assert!(read > 0, "the connection was closed without a response");
        response.push_str(str::from_utf8(&buffer[..read]).unwrap());
    }
    response
}

/// Sends three requests, and reconnects only if a response says so. Returns how many succeed.
async fn work(harness: &Harness) -> usize {
    let mut kept = None;
    let mut successes = 0;
    for request in [PUT, "GET / HTTP/1.1\r\n\r\n", PUT] {
        let mut stream = match kept.take() {
            Some(stream) => stream,
            None => harness.send("").await,
        };
        stream.write_all(request.as_bytes()).await.unwrap();

        let response = next_response(&mut stream).await;
        if status(&response) == "200" {
            successes += 1;
        } else {
            assert!(response.contains(NOT_APPLIED), "{response}");
        }

        let stays_open = !response.to_lowercase().contains("connection: close");
        kept = stays_open.then_some(stream);
        pause(&harness.client, 1_000).await;
    }
    successes
}

#[test]
fn pool_within_the_default_limit_loses_no_request() {
    with_server(ServerConfig::default(), |harness| async move {
        let successes = join_all((0..512).map(|_| work(&harness))).await;
        assert_eq!(successes, [3; 512]);
    });
}

#[test]
fn pool_beyond_the_limits_learns_every_outcome() {
    with_server(ServerConfig::default(), |harness| async move {
        let successes = join_all((0..1_000).map(|_| work(&harness))).await;

        let successes: usize = successes.iter().sum();
        assert!((3 * 512..3_000).contains(&successes), "{successes}");
        assert_eq!(harness.echo.handled.load(Ordering::SeqCst), successes);
    });
}

/// Each request waits for three seconds, as in a slow failover.
#[test]
fn failover_fails_none_of_150_requests_per_second() {
    with_server(ServerConfig::default(), |harness| async move {
        let request = async |number: u64| {
            pause(&harness.client, number * 1_000 / 150).await;
            harness.request(&get("/slow")).await
        };
        for response in join_all((0..500).map(request)).await {
            assert_eq!(status(&response), "200");
        }
    });
}

#[test]
fn flood_leaves_room_for_other_addresses_servers_and_probes() {
    for flood in ["", "GET /wait HTTP/1.1\r\n\r\n", "PUT / HTTP/1.1\r\nContent-Length: 9\r\n\r\n"] {
        with_server(ServerConfig::default(), move |harness| async move {
            // The transport and the stores may need 350 descriptors.
            harness.sim.set_max_descriptors(1, 1_024 - 350);
            let mut open = join_all((0..1_100).map(|_| harness.send(flood))).await;

            for _ in 0..96 {
                let mut other = harness.sim.process(3).dial(ADDRESS).await.unwrap();
                other.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
                assert_eq!(status(&next_response(&mut other).await), "200", "{flood:?}");
                open.push(other);
            }
            let from_peer = "POST /raft HTTP/1.1\r\nX-Kontiki-Peer: 1\r\nConnection: close\r\n\r\n";
            for request in [&get("/live"), from_peer] {
                assert_eq!(status(&harness.request(request).await), "200", "{flood:?}");
            }
            assert_eq!(harness.sim.descriptors_exhausted(), 0);
        });
    }
}

#[test]
fn burst_does_not_replace_a_probe_whose_request_is_on_its_way() {
    let config = ServerConfig { max_connections: 0, ..ServerConfig::default() };
    with_server(config, |harness| async move {
        let mut probe = harness.send("").await;
        let _burst = join_all((0..200).map(|_| harness.send(""))).await;

        probe.write_all(get("/live").as_bytes()).await.unwrap();
        assert_eq!(status(&read_all(&mut probe).await), "200");
    });
}

#[test]
fn connection_that_was_just_in_use_is_not_replaced() {
    let config = ServerConfig { max_connections: 1, ..ServerConfig::default() };
    with_server(config, |harness| async move {
        let mut pooled = harness.send(PUT).await;
        pause(&harness.client, 9_900).await;

        assert_eq!(status(&harness.request(&get("/")).await), "429");
        pooled.write_all(get("/").as_bytes()).await.unwrap();
        assert_eq!(read_all(&mut pooled).await.matches("HTTP/1.1 200").count(), 2);
    });
}

/// The server is paused, so it finds a request and a new connection at the same time.
#[test]
fn request_that_arrives_during_an_eviction_gets_a_response() {
    let config = ServerConfig { max_connections: 1, ..ServerConfig::default() };
    with_server(config, |harness| async move {
        for _ in 0..10 {
            let mut idle = harness.send(PUT).await;
            next_response(&mut idle).await;
            pause(&harness.client, 11_000).await;

            harness.sim.pause(1);
            let new = harness.send("").await;
            idle.write_all(PUT.as_bytes()).await.unwrap();
            pause(&harness.client, 100).await;
            harness.sim.resume(1);

            let response = next_response(&mut idle).await;
            assert!(status(&response) == "200" || response.contains(NOT_APPLIED), "{response}");
            drop((idle, new));
            pause(&harness.client, 100).await;
        }
    });
}

/// On a busy server, each turn of the executor takes long.
#[test]
fn waiting_connections_are_accepted_in_few_turns_of_the_executor() {
    with_server(ServerConfig::default(), |harness| async move {
        harness.sim.pause(1);
        let _waiting = join_all((0..100).map(|_| harness.send(""))).await;
        pause(&harness.client, 100).await;
        harness.sim.resume(1);

        let sim = harness.sim.clone();
        let (sender, accepted) = oneshot::channel();
        harness.echo.process.spawn(Box::pin(async move {
            for _ in 0..20 {
                smol::future::yield_now().await;
            }
            sender.send(sim.descriptors(1)).unwrap();
        }));
        assert_eq!(accepted.await, Ok(100));
    });
}
