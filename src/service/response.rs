//! The requests, responses and errors of an application's routes.

use std::fmt::Display;
use std::io;

use http::StatusCode;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderValue};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::handle::any_error::Error;
use crate::http::outcome::{outcome_of, text_response};
use crate::http::{Body, BodyError, public_text};
use crate::results::operations::Outcome;
use crate::state::machine::BoxError;

/// A request to the routes of the application.
pub type Request = http::Request<Body>;
/// A response. `Response::new("text".into())` has status 200, and is plain text. Change it with
/// `status_mut` and `headers_mut`; the builder is [`http::Response::builder`].
pub type Response = http::Response<Body>;
/// The result of a route.
pub type HttpResult = Result<Response, HttpError>;

/// The failure of a route. The client receives its status, and its message as plain text.
///
/// The operator `?` converts every error of kontiki, with its
/// [`http_status`](crate::Error::http_status), and the [outcome](crate::http::OUTCOME_HEADER) of a
/// command. As in [`error_response`](crate::http::error_response), the text of an application's
/// error or panic is then only logged. Use [`new`](Self::new) for a text that the client may read.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct HttpError {
    status: StatusCode,
    message: String,
    outcome: Option<Outcome>,
}

impl HttpError {
    /// Creates an error with any status.
    pub fn new(status: StatusCode, message: impl Display) -> Self {
        Self { status, message: message.to_string(), outcome: None }
    }

    /// Creates the error for a request that does not reach the routes.
    pub(super) fn refused(status: StatusCode, message: &str) -> Self {
        Self { outcome: Some(Outcome::NotApplied), ..Self::new(status, message) }
    }

    /// Creates an error with status 400, as in `text.parse().map_err(HttpError::bad_request)?`.
    pub fn bad_request(message: impl Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Creates an error with status 404.
    #[must_use]
    pub fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "not found")
    }

    /// Returns the status of the response.
    #[must_use]
    pub fn status(&self) -> StatusCode {
        self.status
    }
}

impl<E: Into<Error>> From<E> for HttpError {
    fn from(error: E) -> Self {
        let error = error.into();
        let message = public_text::of_error(&error);
        Self { outcome: outcome_of(&error), ..Self::new(error.http_status(), message) }
    }
}

impl From<BodyError> for HttpError {
    fn from(error: BodyError) -> Self {
        match error {
            BodyError::Io(ref cause) if cause.kind() == io::ErrorKind::TimedOut => {
                Self::new(StatusCode::REQUEST_TIMEOUT, error)
            }
            BodyError::Io(_) => Self::bad_request(error),
            BodyError::TooLarge { .. } => Self::new(StatusCode::PAYLOAD_TOO_LARGE, error),
        }
    }
}

impl From<HttpError> for Response {
    fn from(HttpError { status, message, outcome }: HttpError) -> Self {
        text_response(status, outcome, &message).map(Body::from)
    }
}

/// Returns a response with status 200 and a value as JSON, followed by a line break.
///
/// # Errors
///
/// Returns status 500 if JSON cannot represent the value.
pub fn json(value: &impl Serialize) -> HttpResult {
    let mut body = serde_json::to_vec(value).map_err(BoxError::from)?;
    body.push(b'\n');

    let mut response = Response::new(body.into());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Reads the body of a request as JSON, whatever its `Content-Type` says. For another limit than
/// 1 MiB, or another format, use [`Body::collect`].
///
/// # Errors
///
/// Returns status 413 if the body is longer, 408 if it stalls, and 400 if it is invalid.
pub async fn read_json<T: DeserializeOwned>(request: Request) -> Result<T, HttpError> {
    // Reject a large body before the first read, which would send `100 Continue`.
    if content_length(&request).is_some_and(|length| length > MAX_JSON_BYTES as u64) {
        return Err(BodyError::TooLarge { max_bytes: MAX_JSON_BYTES }.into());
    }

    let body = request.into_body().collect(MAX_JSON_BYTES).await?;
    let parsed = serde_json::from_slice(&body);
    parsed.map_err(|error| HttpError::bad_request(format!("the body is invalid: {error}")))
}

fn content_length(request: &Request) -> Option<u64> {
    let header = request.headers().get(CONTENT_LENGTH)?;
    header.to_str().ok()?.parse().ok()
}

const MAX_JSON_BYTES: usize = 1 << 20;
