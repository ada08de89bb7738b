//! Passes each request to its handler, and counts those that a shutdown must wait for.

use std::future::poll_fn;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker};

use async_trait::async_trait;
use http::StatusCode;

use super::response::{HttpError, HttpResult, Request, Response};
use crate::common::lock::lock;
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
    pub(super) writes: Mutex<Writes>,
}

/// The requests to the application that may change something.
#[derive(Default)]
pub(super) struct Writes {
    pending: usize,
    is_draining: bool,
    drained: Option<Waker>,
}

impl Router {
    /// Rejects further requests to the application, and waits for its pending writes.
    pub(super) async fn drain(&self) {
        poll_fn(|cx| {
            let mut writes = lock(&self.writes);
            (writes.is_draining, writes.drained) = (true, Some(cx.waker().clone()));
            if writes.pending == 0 { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Returns an error during a shutdown. Otherwise, counts the request if it is a write.
    fn admit(&self, request: &Request) -> Result<Option<PendingWrite<'_>>, HttpError> {
        let mut writes = lock(&self.writes);
        if writes.is_draining {
            return Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "the server shuts down"));
        }
        let is_write = !request.method().is_safe();
        writes.pending += usize::from(is_write);
        Ok(is_write.then(|| PendingWrite(&self.writes)))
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

/// Counts a write until it is dropped, also if its client disconnects or its route panics.
struct PendingWrite<'a>(&'a Mutex<Writes>);

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        let mut writes = lock(self.0);
        writes.pending -= 1;
        let drained = if writes.pending == 0 { writes.drained.take() } else { None };
        drop(writes);
        drained.into_iter().for_each(Waker::wake);
    }
}
