//! Passes each request to its handler, and counts those that a shutdown must wait for.

use std::sync::Arc;

use async_trait::async_trait;
use http::header::HOST;
use http::{Method, StatusCode, Version};

use super::response::{HttpError, HttpResult, Request, Response};
use crate::common::gate::{Gate, Pass};
use crate::http::outcome::without_sniffing;
use crate::http::{Body, Handler};
use crate::operator::OperatorApi;
use crate::operator::auth::{FORGED, is_forged};
use crate::runtime::BoxFuture;

/// The routes of the application.
pub(super) type Routes = Box<dyn Fn(Request) -> BoxFuture<'static, HttpResult> + Send + Sync>;

pub(super) struct Router {
    pub(super) mounted: Vec<(String, Arc<dyn Handler>)>,
    pub(super) operator: OperatorApi,
    /// Otherwise, the operator API serves only probes and metrics.
    pub(super) has_operator_api: bool,
    pub(super) routes: Routes,
    pub(super) rejects_cross_site: bool,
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
        let (head, body) = request.into_parts();
        if self.rejects_cross_site && !head.method.is_safe() && is_forged(&head) {
            return Err(HttpError::refused(StatusCode::FORBIDDEN, FORGED));
        }
        let request = Request::from_parts(head, body);
        let path = request.uri().path();
        if let Some((_, handler)) = self.mounted.iter().find(|(mounted, _)| mounted == path) {
            return Ok(without_sniffing(handler.handle(request).await));
        }
        let lacks_host =
            request.version() == Version::HTTP_11 && !request.headers().contains_key(HOST);
        // Earlier releases serve such requests, so handwritten clients may rely on that.
        if lacks_host && self.rejects_cross_site {
            return Err(HttpError::refused(StatusCode::BAD_REQUEST, "the header Host is missing"));
        }
        if path == "/ready" {
            self.admit(&request)?;
        }
        let is_api = self.has_operator_api && OperatorApi::handles_path(path);
        if is_api || OperatorApi::PROBE_PATHS.contains(&path) {
            return Ok(self.operator.handle(request).await);
        }
        let _pending = self.admit(&request)?;
        let (head, body) = request.into_parts();
        let for_get = (head.method == Method::HEAD).then(|| head.clone());
        let mut response = self.call_routes(Request::from_parts(head, body)).await;
        // Routes that handle HEAD themselves come first. The server omits the body.
        if let Some(mut head) = for_get
            && [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED].contains(&response.status())
        {
            head.method = Method::GET;
            response = self.call_routes(Request::from_parts(head, Body::empty())).await;
        }
        Ok(without_sniffing(response))
    }

    async fn call_routes(&self, request: Request) -> Response {
        (self.routes)(request).await.unwrap_or_else(Response::from)
    }
}

#[async_trait]
impl Handler for Router {
    async fn handle(&self, request: Request) -> Response {
        self.route(request).await.unwrap_or_else(Response::from)
    }
}
