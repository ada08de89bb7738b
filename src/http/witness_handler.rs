//! Serves the objects of a witness over HTTP.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use http::header::{ALLOW, AUTHORIZATION, CACHE_CONTROL, ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use sha2::{Digest as _, Sha256};

use super::{Body, BodyError, ClientAddress, Handler};
use crate::witness::{MAX_OBJECT_BYTES, Witness, check_name};

/// Serves a [`Witness`] to `HttpWitness`, as `kontiki witness` does.
///
/// The path is the name of an object. `GET` returns it with an `ETag`. `PUT` needs `If-Match` or
/// `If-None-Match: *`, and at most 4 KiB. A client that can write can make a server lead without
/// the newest commands, so set a [token](Self::with_token).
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
    /// Serves the objects of `store` to all clients.
    pub fn new(store: impl Witness) -> Self {
        Self { store: Arc::new(store), authorization: None, rejected: AtomicU64::new(0) }
    }

    /// Rejects requests without the header `Authorization: Bearer TOKEN`.
    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        Self { authorization: Some(Sha256::digest(format!("Bearer {token}")).into()), ..self }
    }

    async fn serve(&self, request: Request<Body>) -> Result<Response<Body>, StatusCode> {
        let (head, body) = request.into_parts();
        let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        let sent: [u8; 32] = Sha256::digest(header(AUTHORIZATION).unwrap_or_default()).into();
        if self.authorization.is_some_and(|expected| expected != sent) {
            self.log_rejection(head.extensions.get(), head.headers.contains_key(AUTHORIZATION));
            return Err(StatusCode::FORBIDDEN);
        }
        let name = head.uri.path().strip_prefix('/').unwrap_or_default();
        // With 404, the client would take its object for lost.
        check_name(name).map_err(|_| StatusCode::BAD_REQUEST)?;
        let failed = |error: std::io::Error| {
            tracing::warn!(%error, name, "the store of the witness has failed");
            StatusCode::SERVICE_UNAVAILABLE
        };
        let response = match head.method {
            Method::GET => {
                let found = self.store.read(name).await.map_err(failed)?;
                let (content, tag) = found.ok_or(StatusCode::NOT_FOUND)?;
                Response::builder().header(ETAG, format!("\"{tag}\"")).body(content.into())
            }
            Method::PUT => {
                let tag = condition(header(IF_MATCH), header(IF_NONE_MATCH))?;
                let content =
                    body.collect(MAX_OBJECT_BYTES).await.map_err(|error| match error {
                        BodyError::Io(_) => StatusCode::BAD_REQUEST,
                        BodyError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
                    })?;
                return Err(
                    match self.store.replace(name, tag, content).await.map_err(failed)? {
                        true => StatusCode::NO_CONTENT,
                        false => StatusCode::PRECONDITION_FAILED,
                    },
                );
            }
            _ => {
                let head = Response::builder().status(StatusCode::METHOD_NOT_ALLOWED);
                head.header(ALLOW, "GET, PUT").body(Body::empty())
            }
        };
        response.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
    }

    fn log_rejection(&self, client: Option<&ClientAddress>, has_token: bool) {
        let rejected = self.rejected.fetch_add(1, Ordering::Relaxed) + 1;
        // Any client can cause this line, so it must not fill the disk of the witness.
        if rejected <= FIRST_LOGGED_REJECTIONS || rejected.is_multiple_of(REJECTIONS_PER_LINE) {
            let client = client.map_or("unknown", |client| &client.0);
            let cause = if has_token { "with a wrong token" } else { "without a token" };
            tracing::warn!(client, rejected, "the witness has rejected a request {cause}");
        }
    }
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
        let mut response = self.serve(request).await.unwrap_or_else(|status| {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = status;
            response
        });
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
