//! Serves the application, the operator API and the requests of other servers on the same port.

use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use http::{Request, Response, StatusCode};
use kontiki::http::{Body, Handler};

/// The handler of the HTTP server. The server starts before the node, because a transport over HTTP
/// needs its address.
#[derive(Default)]
pub struct Front {
    peers: OnceLock<Arc<dyn Handler>>,
    service: OnceLock<Box<dyn Handler>>,
}

impl Front {
    /// Serves the requests of other servers at `/raft` from now on.
    pub fn serve_peers(&self, peers: Arc<dyn Handler>) {
        let _ = self.peers.set(peers);
    }

    /// Serves all other requests from now on.
    pub fn serve(&self, service: impl Handler) {
        let _ = self.service.set(Box::new(service));
    }
}

#[async_trait]
impl Handler for Front {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        if request.uri().path() == "/raft"
            && let Some(peers) = self.peers.get()
        {
            return peers.handle(request).await;
        }
        if let Some(service) = self.service.get() {
            return service.handle(request).await;
        }

        let mut response = Response::new(Body::from("the server is starting"));
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        response
    }
}
