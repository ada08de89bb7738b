//! The group `http`: routes of the application and of the operator API, through `http_service`.

use std::sync::Arc;

use futures::lock::Mutex;
use kontiki::operator::AllowAll;
use kontiki::service::{self, HttpResult, Method, Request};
use kontiki::{BoxError, Node};

use crate::closed_loop::ClosedLoop;
use crate::cluster::StoreCluster;
use crate::http_connection::HttpConnection;
use crate::store::{self, Store};

pub(super) async fn run() -> Result<(), BoxError> {
    let cluster = StoreCluster::start().await?;
    let builder = cluster.leader()?.http_service("127.0.0.1:0");
    let service = builder.routes(route).operator_api(AllowAll::new()).bind().await?;

    for (request, encoding) in REQUESTS {
        let mut connections = Vec::new();
        let head =
            format!("{request} HTTP/1.1\r\nHost: localhost\r\nAccept-Encoding: {encoding}\r\n\r\n");
        for _ in 0..CLIENTS {
            let connection = HttpConnection::open(service.local_address(), head.clone()).await?;
            connections.push(Mutex::new(connection));
        }

        let row = ClosedLoop::new(format!("{request} {encoding}"), CLIENTS);
        row.run(Arc::from(connections), send).await;
    }

    drop(service);
    cluster.stop().await
}

/// Proposes a command for `PUT`, and does nothing for other methods.
async fn route(node: Node<Store>, request: Request) -> HttpResult {
    if request.method() == Method::PUT {
        node.propose(&store::small_write(0)).await?;
    }
    service::json(&true)
}

/// Sends the request on the connection of the client that has this operation number.
async fn send(connections: Arc<[Mutex<HttpConnection>]>, number: u64) -> Result<(), BoxError> {
    let mut connection = connections[(number % CLIENTS) as usize].lock().await;
    connection.send().await
}

const CLIENTS: u64 = 32;

/// The method and path of each row, and its `Accept-Encoding`.
const REQUESTS: [(&str, &str); 7] = [
    ("GET /nothing", "identity"),
    ("PUT /key", "identity"),
    ("GET /ready", "identity"),
    ("GET /v1/operator/raft/configuration", "identity"),
    ("GET /v1/operator/raft/configuration?stale", "identity"),
    ("GET /v1/operator/raft/configuration?stale", "gzip"),
    ("GET /v1/operator/autopilot/health", "identity"),
];
