//! Serves the objects of a witness over HTTP.

use std::sync::Arc;

use async_trait::async_trait;
use http::header::{ALLOW, AUTHORIZATION, CACHE_CONTROL, ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{Method, Request, Response, StatusCode};
use sha2::{Digest as _, Sha256};

use super::{Body, BodyError, Handler};
use crate::witness::{MAX_OBJECT_BYTES, Witness, check_name};

/// Serves a [`Witness`] to `HttpWitness`, as `kontiki witness` does.
///
/// The path is the name of an object. `GET` returns it with an `ETag`. `PUT` needs `If-Match` or
/// `If-None-Match: *`, and at most 4 KiB. A client that can write can make a server lead without
/// the newest commands, so set a [token](Self::with_token).
pub struct WitnessHandler {
    store: Arc<dyn Witness>,
    /// The hash of the expected header. Its comparison reveals nothing about the token.
    authorization: Option<[u8; 32]>,
}

impl WitnessHandler {
    /// Serves the objects of `store` to all clients.
    pub fn new(store: impl Witness) -> Self {
        Self { store: Arc::new(store), authorization: None }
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
                let head = Response::builder().header(ETAG, format!("\"{tag}\""));
                head.header(CACHE_CONTROL, "no-store").body(content.into())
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
        self.serve(request).await.unwrap_or_else(|status| {
            let mut response = Response::new(Body::empty());
            *response.status_mut() = status;
            response
        })
    }
}

impl std::fmt::Debug for WitnessHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WitnessHandler").finish_non_exhaustive()
    }
}
