//! The client returns the response of a server that rejects the connection.

use futures::io::{AsyncReadExt as _, repeat};
use kontiki::http::{Body, Client, ServerConfig};
use kontiki::runtime::Net as _;

use super::{ADDRESS, pause, with_server};

/// Without a reserve, the server responds before the request, as Nomad does.
#[test]
fn response_before_the_request_is_returned() {
    for max_reserved_connections in [0, 1] {
        let config =
            ServerConfig { max_connections: 0, max_reserved_connections, ..Default::default() };
        with_server(config, |harness| async move {
            let (process, _server) = (&harness.client, harness.server);
            for (delay_ms, length) in [(0, 0), (100, 0), (0, 1 << 20), (100, 1 << 20)] {
                let client = Client::new(process.clone(), process.clone());
                client.add_connection(ADDRESS, process.dial(ADDRESS).await.unwrap()).await.unwrap();
                pause(process, delay_ms).await;
                let body = Body::Stream(Box::pin(repeat(0).take(length)));
                let request = http::Request::put("/").body(body).unwrap();
                let response = client.send(ADDRESS, request, 1_000).await.unwrap();
                assert_eq!(response.status(), 429);
                assert!(response.body().starts_with(b"Your IP is issuing too many"));
            }
        });
    }
}
