use std::sync::Arc;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig};
use kontiki::runtime::Net as _;

use super::{Cluster, id, in_sim, with_cluster};

/// Sends `request` and returns everything received until the connection is closed.
async fn send_raw(cluster: &Cluster, address: &str, request: &str) -> String {
    let mut stream = cluster.process.dial(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

/// Removes the date from a response.
fn without_date(response: &str) -> String {
    let lines = response.split("\r\n").filter(|line| !line.starts_with("date: "));
    lines.collect::<Vec<_>>().join("\n")
}

async fn serve(cluster: &Cluster) -> Server {
    let api = Arc::new(cluster.api(2, Arc::new(AllowAll::new()), ApiConfig::default()));
    let (runtime, net) = (cluster.process.clone(), cluster.process.clone());
    Server::bind(runtime, net, "api:4646", api, ServerConfig::default()).await.unwrap()
}

#[test]
fn responses_match_nomad_byte_for_byte() {
    with_cluster(|cluster| async move {
        let _server = serve(&cluster).await;
        for (request, expected) in [
            (
                "POST /v1/operator/raft/configuration",
                "405 Method Not Allowed\nvary: Accept-Encoding\nconnection: close\n\
                 content-length: 0\n\n",
            ),
            (
                "HEAD /v1/operator/raft/transfer-leadership",
                "405 Method Not Allowed\nvary: Accept-Encoding\n\
                 content-type: text/plain; charset=utf-8\nconnection: close\n\
                 content-length: 14\n\n",
            ),
            (
                "GET /v1/operator/raft/bogus",
                "404 Not Found\nvary: Accept-Encoding\n\
                 content-type: text/plain; charset=utf-8\nconnection: close\n\
                 content-length: 14\n\nInvalid method",
            ),
            (
                "GET /v1/unknown/endpoint",
                "404 Not Found\nvary: Accept-Encoding\nconnection: close\n\
                 content-length: 0\n\n",
            ),
            (
                "GET /v1/status/leader",
                "200 OK\nvary: Accept-Encoding\ncontent-type: application/json\n\
                 connection: close\ncontent-length: 15\n\n\"10.0.0.1:4647\"",
            ),
            (
                "DELETE /v1/operator/raft/peer?address=10.0.0.4:4647",
                "200 OK\nvary: Accept-Encoding\nconnection: close\ncontent-length: 0\n\n",
            ),
        ] {
            let request = format!("{request} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            let response = send_raw(&cluster, "api:4646", &request).await;
            assert!(response.contains("\r\ndate: "), "{response}");
            let expected = format!("HTTP/1.1 {expected}");
            assert_eq!(without_date(&response), expected, "{request}");
        }
    });
}

#[test]
fn unexpected_request_body_is_skipped() {
    with_cluster(|cluster| async move {
        let _server = serve(&cluster).await;
        // The body looks like a request and must not be treated as one.
        let smuggled = "GET /v1/operator/raft/bogus HTTP/1.1\r\nHost: x\r\n\r\n";
        let transfer = format!(
            "PUT /v1/operator/raft/transfer-leadership?id={} HTTP/1.1\r\nHost: x\r\n",
            id(1)
        );
        let next = "GET /v1/status/leader HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        let counted = format!("Content-Length: {}\r\n\r\n{smuggled}", smuggled.len());
        let chunked = format!(
            "Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{smuggled}\r\n0\r\n\r\n",
            smuggled.len()
        );
        for body in [counted, chunked] {
            let response = send_raw(&cluster, "api:4646", &format!("{transfer}{body}{next}")).await;
            assert!(!response.contains("Invalid method"), "{response}");
            assert_eq!(response.matches("HTTP/1.1 200 OK").count(), 2, "{response}");
            assert!(response.contains("\"Noop\":true") && response.ends_with("\"10.0.0.1:4647\""));
        }
    });
}

/// For example, the process had too many open files for a moment.
#[test]
fn http_server_accepts_connections_after_an_error() {
    in_sim(|sim| async move {
        let cluster = Cluster::start(&sim).await;
        let api = Arc::new(cluster.api(1, Arc::new(AllowAll::new()), ApiConfig::default()));
        let (runtime, net) = (cluster.process.clone(), cluster.process.clone());
        let server = Server::bind(runtime, net, "api:4646", api, ServerConfig::default()).await;
        let _server = server.unwrap();
        sim.set_max_descriptors(0, 0);
        let mut stream = sim.process(1).dial("api:4646").await.unwrap();
        let request = "GET /v1/status/leader HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).await.unwrap();
        cluster.pause(1_000).await;
        sim.set_max_descriptors(0, 10);
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200 "), "{response:?}");
    });
}
