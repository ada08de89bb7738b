//! Serves the objects of a witness over HTTP.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use http::header::{ALLOW, AUTHORIZATION, CACHE_CONTROL, ETAG, IF_MATCH, IF_NONE_MATCH};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use sha2::{Digest as _, Sha256};

use super::{Body, BodyError, ClientAddress, Handler};
use crate::transport::is_loopback;
use crate::witness::{MAX_OBJECT_BYTES, Witness, check_name};

/// Serves a [`Witness`] to `HttpWitness`, as `kontiki witness` does.
///
/// The path is the name of an object. `GET` returns it with an `ETag`. `PUT` needs `If-Match` or
/// `If-None-Match: *`, and at most 4 KiB. A client that can write can make a server lead without
/// the newest commands, so clients on other machines need a [token](Self::with_token).
///
/// Errors of the store are logged as warnings through `tracing`. So are the first ten rejected
/// tokens, and then one in a hundred.
pub struct WitnessHandler {
    store: Arc<dyn Witness>,
    /// The hash of the expected header. Its comparison reveals nothing about the token.
    authorization: Option<[u8; 32]>,
    /// The number of requests with a wrong or missing token.
    rejected: AtomicU64,
}

impl WitnessHandler {
    /// Serves the objects of `store`. Until a [token](Self::with_token) is set, it accepts only
    /// requests whose [`ClientAddress`] is a loopback address.
    pub fn new(store: impl Witness) -> Self {
        Self { store: Arc::new(store), authorization: None, rejected: AtomicU64::new(0) }
    }

    /// Rejects requests without the header `Authorization: Bearer TOKEN`.
    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        Self { authorization: Some(Sha256::digest(format!("Bearer {token}")).into()), ..self }
    }

    /// Handles a request. An error is the status of a response without a body.
    async fn serve(&self, request: Request<Body>) -> Result<Response<Body>, StatusCode> {
        let (head, body) = request.into_parts();
        self.authorize(&head)?;

        // An invalid name must not get status 404: the client would consider its object lost.
        let name = head.uri.path().strip_prefix('/').unwrap_or_default();
        check_name(name).map_err(|_| StatusCode::BAD_REQUEST)?;

        match head.method {
            Method::GET => self.read(name).await,
            Method::PUT => self.replace(name, &head, body).await,
            _ => {
                let mut response = empty_response(StatusCode::METHOD_NOT_ALLOWED);
                response.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, PUT"));
                Ok(response)
            }
        }
    }

    /// Responds with the content of an object and its tag.
    async fn read(&self, name: &str) -> Result<Response<Body>, StatusCode> {
        let object = self.store.read(name).await.map_err(|error| report_failure(name, &error))?;
        let (content, tag) = object.ok_or(StatusCode::NOT_FOUND)?;

        let response = Response::builder().header(ETAG, format!("\"{tag}\"")).body(content.into());
        response.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
    }

    /// Replaces an object with a compare-and-swap, whose condition is in the headers.
    async fn replace(
        &self,
        name: &str,
        head: &Parts,
        body: Body,
    ) -> Result<Response<Body>, StatusCode> {
        let tag = condition(header(head, IF_MATCH), header(head, IF_NONE_MATCH))?;
        let content = body.collect(MAX_OBJECT_BYTES).await.map_err(|error| match error {
            BodyError::Io(_) => StatusCode::BAD_REQUEST,
            BodyError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        })?;

        match self.store.replace(name, tag, content).await {
            Ok(true) => Ok(empty_response(StatusCode::NO_CONTENT)),
            Ok(false) => Err(StatusCode::PRECONDITION_FAILED),
            Err(error) => Err(report_failure(name, &error)),
        }
    }

    /// Rejects a request that lacks the token or, if none is set, comes from another machine.
    fn authorize(&self, head: &Parts) -> Result<(), StatusCode> {
        let client = head.extensions.get::<ClientAddress>();
        let received = Sha256::digest(header(head, AUTHORIZATION).unwrap_or_default());
        let is_allowed = match self.authorization {
            Some(expected) => expected == *received,
            None => client.is_some_and(|client| is_loopback(&client.0)),
        };

        if !is_allowed {
            self.log_rejection(client, head.headers.contains_key(AUTHORIZATION));
            return Err(StatusCode::FORBIDDEN);
        }
        Ok(())
    }

    fn log_rejection(&self, client: Option<&ClientAddress>, has_token: bool) {
        let rejected = self.rejected.fetch_add(1, Ordering::Relaxed) + 1;
        // Any client can cause this line, so it must not fill the disk of the witness.
        if rejected <= FIRST_LOGGED_REJECTIONS || rejected.is_multiple_of(REJECTIONS_PER_LINE) {
            let client = client.map_or("unknown", |client| &client.0);
            let cause = match self.authorization {
                None => "from another machine, because no token is set",
                Some(_) if has_token => "with a wrong token",
                Some(_) => "without a token",
            };
            tracing::warn!(client, rejected, "the witness has rejected a request {cause}");
        }
    }
}

fn header(head: &Parts, name: HeaderName) -> Option<&str> {
    head.headers.get(name)?.to_str().ok()
}

fn empty_response(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}

/// Logs an error of the store, and returns the status for the client.
fn report_failure(name: &str, error: &std::io::Error) -> StatusCode {
    tracing::warn!(%error, name, "the store of the witness has failed");
    StatusCode::SERVICE_UNAVAILABLE
}

/// Returns the tag that the object must have, or `None` if it must not exist.
fn condition<'a>(
    if_match: Option<&'a str>,
    if_none_match: Option<&str>,
) -> Result<Option<&'a str>, StatusCode> {
    match (if_match, if_none_match) {
        (None, Some("*")) => Ok(None),
        (Some(tag), None) => {
            let tag = tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"'));
            tag.map(Some).ok_or(StatusCode::PRECONDITION_FAILED)
        }
        _ => Err(StatusCode::PRECONDITION_REQUIRED),
    }
}

#[async_trait]
impl Handler for WitnessHandler {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let mut response = self.serve(request).await.unwrap_or_else(empty_response);
        // A proxy that caches a 404 would hide the object after its creation.
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}

impl std::fmt::Debug for WitnessHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WitnessHandler").finish_non_exhaustive()
    }
}

const FIRST_LOGGED_REJECTIONS: u64 = 10;
const REJECTIONS_PER_LINE: u64 = 100;
