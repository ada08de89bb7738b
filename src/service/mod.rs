//! An HTTP service on the runtime of a node: the routes of the application, the operator API, the
//! console, probes and metrics on one port.
//!
//! It needs no web framework, and works on every runtime. The [tutorial](crate::guide::tutorial)
//! has a complete program on smol, and
//! [Runtimes and HTTP](crate::guide::runtimes_and_http#the-built-in-http-service) lists the paths.
//!
//! ```no_run
//! # #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! # struct Counter(u64);
//! # impl kontiki::State for Counter { type Command = u64; type Response = u64;
//! #     fn apply(&mut self, _: kontiki::LogId, add: u64) -> u64 { self.0 += add; self.0 } }
//! use kontiki::Node;
//! use kontiki::operator::TokenList;
//! use kontiki::service::{HttpError, HttpResult, Request, json, read_json};
//!
//! async fn routes(node: Node<Counter>, request: Request) -> HttpResult {
//!     match (request.method().as_str(), request.uri().path()) {
//!         ("GET", "/counter") => json(&node.read(|counter| counter.0).await?),
//!         ("POST", "/counter") => json(&node.propose(&read_json(request).await?).await?),
//!         _ => Err(HttpError::not_found()),
//!     }
//! }
//!
//! async fn serve(node: Node<Counter>, signal: impl Future) -> Result<(), kontiki::Error> {
//!     let service = node.http_service("127.0.0.1:8080").routes(routes);
//!     let service = service.operator_api(TokenList::single("secret")).bind().await?;
//!     Ok(service.run_until(signal).await?)
//! }
//! ```

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
pub use http::{Method, StatusCode};

mod builder;
mod event_stream;
mod response;
mod router;

pub use self::builder::HttpServiceBuilder;
pub use self::event_stream::events;
pub use self::response::{HttpError, HttpResult, Request, Response, json, read_json};
use self::router::Router;
use crate::error::StopReason;
use crate::handle::Raft;
use crate::host::Host;
pub use crate::http::Body;
use crate::http::Server;

/// A running HTTP service. [`Node::http_service`](crate::Node::http_service) returns its builder.
///
/// Dropping it closes the port, and leaves the node to its other handles.
#[must_use = "dropping the service closes its port; call `run_until`"]
pub struct HttpService {
    server: Server,
    router: Arc<Router>,
    raft: Raft,
    host: Option<Host>,
    drain_timeout: Duration,
}

impl HttpService {
    /// Returns the address on which the service listens, with the actual port.
    #[must_use]
    pub fn local_address(&self) -> &str {
        self.server.local_address()
    }

    /// Serves requests until `signal` completes or the node stops. Then performs a
    /// [graceful shutdown](Self::shutdown).
    ///
    /// # Errors
    ///
    /// Returns the reason if the node has stopped because of a failure.
    pub async fn run_until(self, signal: impl Future) -> Result<(), StopReason> {
        select(pin!(signal), pin!(self.raft.stopped())).await;
        self.shutdown().await
    }

    /// Shuts down the service and the node, in this order:
    ///
    /// 1. `/ready` and new requests to the application's routes get status 503.
    /// 2. Pending requests that may change something, such as a `POST`, complete, and then the
    ///    commands of other tasks. If the node stopped first, their outcome would be unknown.
    /// 3. The node transfers its leadership and stops. This ends long polls and subscriptions.
    /// 4. The port is closed, and the remaining responses are sent.
    ///
    /// Steps 2 and 4 each take at most the [drain timeout](HttpServiceBuilder::drain_timeout).
    ///
    /// # Errors
    ///
    /// Returns the reason if the node had stopped before because of a failure.
    pub async fn shutdown(self) -> Result<(), StopReason> {
        let Self { server, router, raft, host, drain_timeout } = self;
        let drain_deadline = raft.runtime().now() + drain_timeout;

        // A route may propose several commands, so the node accepts them until all routes are done.
        raft.until(drain_deadline, router.writes.close()).await;
        let stopped = if let Some(host) = host {
            raft.until(drain_deadline, host.drain()).await;
            host.shutdown().await
        } else {
            raft.until(drain_deadline, raft.drain()).await;
            raft.clone().shutdown().await
        };

        let response_deadline = raft.runtime().now() + drain_timeout;
        raft.until(response_deadline, server.shutdown()).await;
        stopped
    }
}

impl fmt::Debug for HttpService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpService").field("server", &self.server).finish_non_exhaustive()
    }
}
