//! Passes each request to its handler, and counts those that a shutdown must wait for.

use std::sync::Arc;

use async_trait::async_trait;
use http::StatusCode;

use super::response::{HttpError, HttpResult, Request, Response};
use crate::common::gate::{Gate, Pass};
use crate::http::Handler;
use crate::operator::OperatorApi;
use crate::runtime::BoxFuture;

/// The routes of the application.
pub(super) type Routes = Box<dyn Fn(Request) -> BoxFuture<'static, HttpResult> + Send + Sync>;

pub(super) struct Router {
    pub(super) mounted: Vec<(String, Arc<dyn Handler>)>,
    pub(super) operator: OperatorApi,
    /// Otherwise, the operator API serves only probes and metrics.
    pub(super) has_operator_api: bool,
    pub(super) routes: Routes,
    /// Counts the requests to the application that may change something.
    pub(super) writes: Gate,
}

impl Router {
    /// Returns an error during a shutdown. Otherwise, counts the request if it is a write.
    fn admit(&self, request: &Request) -> Result<Option<Pass<'_>>, HttpError> {
        let closed =
            || HttpError::refused(StatusCode::SERVICE_UNAVAILABLE, "the server shuts down");
        let pass = self.writes.enter().ok_or_else(closed)?;
        Ok((!request.method().is_safe()).then_some(pass))
    }

    async fn route(&self, request: Request) -> HttpResult {
        let path = request.uri().path();
        if let Some((_, handler)) = self.mounted.iter().find(|(mounted, _)| mounted == path) {
            return Ok(handler.handle(request).await);
        }
        if path == "/ready" {
            self.admit(&request)?;
        }
        let is_api = self.has_operator_api && OperatorApi::handles_path(path);
        if is_api || OperatorApi::PROBE_PATHS.contains(&path) {
            return Ok(self.operator.handle(request).await);
        }
        let _pending = self.admit(&request)?;
        (self.routes)(request).await
    }
}

#[async_trait]
impl Handler for Router {
    async fn handle(&self, request: Request) -> Response {
        self.route(request).await.unwrap_or_else(Response::from)
    }
}
