//! The limits on the memory for requests.

use futures::future::join;
use futures::io::AsyncWriteExt as _;
use kontiki::http::ServerConfig;

use super::{NOT_APPLIED, pause, read_all, status, with_server};

fn head(bytes: usize) -> String {
    format!("PUT / HTTP/1.1\r\nConnection: close\r\nContent-Length: {bytes}\r\n\r\n")
}

#[test]
fn large_body_waits_for_the_budget_and_a_small_one_does_not() {
    with_server(ServerConfig::default(), |harness| async move {
        let mut unfinished = Vec::new();
        for _ in 0..32 {
            unfinished.push(harness.send(&head(1 << 20)).await);
        }

        let small = async {
            assert_eq!(status(&harness.request(&(head(2) + "ok")).await), "200");
        };
        assert_eq!(harness.seconds(small).await, 0);

        let large = async {
            let mut stream = harness.send(&head(50_000)).await;
            stream.write_all(&[b'x'; 50_000]).await.unwrap();
            assert_eq!(status(&read_all(&mut stream).await), "200");
        };
        let make_room = async {
            pause(&harness.client, 5_000).await;
            unfinished.pop();
        };
        let (seconds, ()) = join(harness.seconds(large), make_room).await;
        assert_eq!(seconds, 5);
    });
}

#[test]
fn slow_uploads_give_their_budget_to_a_waiting_one() {
    with_server(ServerConfig::default(), |harness| async move {
        let mut slow = Vec::new();
        for _ in 0..32 {
            slow.push(harness.send(&head(1 << 20)).await);
        }

        let trickle = async {
            for _ in 0..50 {
                pause(&harness.client, 1_000).await;
                for stream in &mut slow {
                    let _ = stream.write_all(&[b'x'; 2_000]).await;
                }
            }
        };
        let quick = async {
            pause(&harness.client, 10_000).await;
            harness.request(&(head(50_000) + &"x".repeat(50_000))).await
        };
        assert_eq!(status(&join(trickle, quick).await.1), "200");
    });
}

#[test]
fn header_just_above_its_limit_is_refused() {
    with_server(ServerConfig::default(), |harness| async move {
        let padding = "x".repeat(ServerConfig::default().max_header_bytes);
        let response = harness.request(&format!("GET / HTTP/1.1\r\nX: {padding}\r\n\r\n")).await;
        assert_eq!(status(&response), "431");
        assert!(response.contains(NOT_APPLIED), "{response}");
    });
}
