//! The client and the operator learn of each request that does not reach the handler.

use futures::io::AsyncWriteExt as _;
use kontiki::http::ServerConfig;

use super::{NOT_APPLIED, get, pause, read_all, status, with_server};
use crate::warnings;

#[test]
fn refusals_have_an_outcome_and_few_warnings() {
    for max_reserved_connections in [0, 1] {
        let config =
            ServerConfig { max_connections: 0, max_reserved_connections, ..Default::default() };
        let log = warnings::during(|| {
            with_server(config, |harness| async move {
                for _ in 0..15 {
                    let response = harness.request(&get("/")).await;
                    assert_eq!(status(&response), "429");
                    assert!(response.contains(NOT_APPLIED), "{response}");
                    pause(&harness.client, 1_000).await;
                }
            });
        });
        assert_eq!(log.matches("too many connections").count(), 2, "{log}");
        assert!(log.contains("total=11"), "{log}");
    }
}

/// After five seconds, the server has already responded.
#[test]
fn client_can_send_a_large_body_before_it_reads_the_refusal() {
    let config =
        ServerConfig { max_connections: 0, max_reserved_connections: 1, ..Default::default() };
    with_server(config, |harness| async move {
        for delay_ms in [0, 6_000] {
            let mut stream = harness.send("").await;
            pause(&harness.client, delay_ms).await;

            stream.write_all(b"PUT / HTTP/1.1\r\nContent-Length: 1000000\r\n\r\n").await.unwrap();
            stream.write_all(&vec![b'x'; 1_000_000]).await.unwrap();
            assert!(read_all(&mut stream).await.contains(NOT_APPLIED));
        }
    });
}

#[test]
fn malformed_request_has_an_outcome_but_the_request_before_it_has_none() {
    let log = warnings::during(|| {
        with_server(ServerConfig::default(), |harness| async move {
            let too_large = format!("PUT / HTTP/1.1\r\n{}\r\n", "X: y\r\n".repeat(101));
            for earlier in ["", "HEAD / HTTP/1.1\r\n\r\n", "GET /large HTTP/1.1\r\n\r\n"] {
                for (malformed, code) in [("no HTTP\r\n\r\n", "400"), (&too_large, "431")] {
                    let responses = harness.request(&format!("{earlier}{malformed}")).await;

                    let (handled, refused) = responses.rsplit_once("HTTP/1.1 ").unwrap();
                    assert!(!handled.contains(NOT_APPLIED));
                    assert!(refused.starts_with(code), "{refused}");
                    assert!(refused.contains(NOT_APPLIED), "{refused}");
                }
            }
        });
    });
    assert_eq!(log.matches("malformed").count(), 1, "{log}");
}

#[test]
fn lack_of_descriptors_causes_few_warnings() {
    let log = warnings::during(|| {
        with_server(ServerConfig::default(), |harness| async move {
            harness.sim.set_max_descriptors(1, 0);
            let mut waiting = harness.send(&get("/")).await;
            pause(&harness.client, 15_000).await;

            harness.sim.set_max_descriptors(1, 10);
            assert_eq!(status(&read_all(&mut waiting).await), "200");
        });
    });
    assert_eq!(log.matches("no file descriptor is left").count(), 2, "{log}");
}
