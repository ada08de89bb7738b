//! Passes each request to its handler, and counts those that a shutdown must wait for.

use std::sync::Arc;

use async_trait::async_trait;
use http::header::HOST;
use http::{Method, StatusCode, Version};

use super::response::{HttpError, HttpResult, Request, Response};
use crate::common::gate::{Gate, Pass};
use crate::http::outcome::without_sniffing;
use crate::http::warnings::Warnings;
use crate::http::{Body, ClientAddress, Handler};
use crate::operator::OperatorApi;
use crate::operator::auth::{FORGED, is_forged};
use crate::runtime::BoxFuture;

/// The routes of the application.
pub(super) type Routes = Box<dyn Fn(Request) -> BoxFuture<'static, HttpResult> + Send + Sync>;

pub(super) struct Router {
    pub(super) mounted: Vec<(String, Arc<dyn Handler>)>,
    pub(super) operator: OperatorApi,
    /// Whether `operator` serves the whole API. If not, it serves only probes and metrics.
    pub(super) has_operator_api: bool,
    pub(super) routes: Routes,
    pub(super) allows_cross_site: bool,
    /// Counts the requests to the application that may change something.
    pub(super) writes: Gate,
    pub(super) warnings: Warnings,
}

impl Router {
    /// Returns an error during a shutdown. Otherwise, counts the request if it is a write.
    fn enter_unless_shutting_down(&self, request: &Request) -> Result<Option<Pass<'_>>, HttpError> {
        let Some(pass) = self.writes.enter() else {
            return Err(self.refuse(request, StatusCode::SERVICE_UNAVAILABLE, SHUTS_DOWN));
        };
        let is_write = !request.method().is_safe();
        if is_write { Ok(Some(pass)) } else { Ok(None) }
    }

    /// Passes a request to a mounted handler, the operator API or the application, in this order.
    async fn route(&self, request: Request) -> HttpResult {
        let request = self.reject_if_cross_site(request)?;

        // A handler that is mounted at this exact path also serves requests during a shutdown.
        let path = request.uri().path();
        if let Some((_, handler)) = self.mounted.iter().find(|(mounted, _)| mounted == path) {
            return Ok(without_sniffing(handler.handle(request).await));
        }

        self.check_host_header(&request)?;

        // The readiness probe fails as soon as a shutdown begins. Until then, the operator handler
        // below responds to it. This result of a probe is expected, and needs no warning.
        if path == "/ready" && self.writes.enter().is_none() {
            return Err(HttpError::refused(StatusCode::SERVICE_UNAVAILABLE, SHUTS_DOWN));
        }

        let is_api = self.has_operator_api && OperatorApi::handles_path(path);
        if is_api || OperatorApi::PROBE_PATHS.contains(&path) {
            return Ok(self.operator.handle(request).await);
        }

        // For a write, the guard makes a shutdown wait until the application has responded.
        let _write_guard = self.enter_unless_shutting_down(&request)?;
        let redirect = self.request_for_redirect(&request);
        let response = self.call_application(request).await;
        if let Some(request) = redirect.filter(|_| response.status() == StatusCode::NOT_FOUND) {
            return Ok(self.operator.handle(request).await);
        }
        Ok(without_sniffing(response))
    }

    /// Returns a copy of a request for `/ui`. Unless the application serves this path, the operator
    /// API redirects it to the console.
    fn request_for_redirect(&self, request: &Request) -> Option<Request> {
        let is_ui = request.method().is_safe() && matches!(request.uri().path(), "/ui" | "/ui/");
        if !is_ui || !self.has_operator_api {
            return None;
        }

        let mut copy = Request::default();
        *copy.uri_mut() = request.uri().clone();
        Some(copy)
    }

    /// Protects against cross-site request forgery (CSRF), unless the application has opted out.
    /// Returns the unchanged request if it may proceed.
    fn reject_if_cross_site(&self, request: Request) -> Result<Request, HttpError> {
        let (head, body) = request.into_parts();
        let is_rejected = !self.allows_cross_site && !head.method.is_safe() && is_forged(&head);
        let request = Request::from_parts(head, body);
        if is_rejected {
            return Err(self.refuse(&request, StatusCode::FORBIDDEN, FORGED));
        }
        Ok(request)
    }

    /// Rejects an HTTP/1.1 request without the required header `Host`.
    fn check_host_header(&self, request: &Request) -> Result<(), HttpError> {
        let lacks_host =
            request.version() == Version::HTTP_11 && !request.headers().contains_key(HOST);
        if lacks_host {
            return Err(self.refuse(
                request,
                StatusCode::BAD_REQUEST,
                "the header Host is missing",
            ));
        }
        Ok(())
    }

    /// Logs that a request does not reach its handler, and returns the error for its client.
    fn refuse(&self, request: &Request, status: StatusCode, reason: &'static str) -> HttpError {
        let from = request.extensions().get::<ClientAddress>();
        self.warnings.refused(from.map_or("unknown", |from| &from.0), reason);
        HttpError::refused(status, reason)
    }

    /// Calls the routes of the application. If they do not handle a `HEAD` request, repeats it as
    /// `GET`. The server then omits the body of the response.
    async fn call_application(&self, request: Request) -> Response {
        if request.method() != Method::HEAD {
            return self.call_routes(request).await;
        }

        let (mut head, body) = request.into_parts();
        let response = self.call_routes(Request::from_parts(head.clone(), body)).await;
        if !matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED) {
            return response;
        }

        head.method = Method::GET;
        self.call_routes(Request::from_parts(head, Body::empty())).await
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

const SHUTS_DOWN: &str = "the server shuts down";
