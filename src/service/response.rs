//! The requests, responses and errors of an application's routes.

use std::fmt::Display;

use http::StatusCode;
use http::header::{CONTENT_TYPE, HeaderValue};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::handle::any_error::Error;
use crate::http::{Body, BodyError};

/// A request to the routes of the application.
pub type Request = http::Request<Body>;
/// A response. `Response::new("text".into())` has status 200.
pub type Response = http::Response<Body>;
/// The result of a route.
pub type HttpResult = Result<Response, HttpError>;

/// The failure of a route. The client receives its status, and its message as plain text.
///
/// The operator `?` converts every error of kontiki, with its
/// [`http_status`](crate::Error::http_status): 503 if the request had no effect, and 504 if its
/// outcome is unknown.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct HttpError {
    status: StatusCode,
    message: String,
}

impl HttpError {
    /// Creates an error with any status.
    pub fn new(status: StatusCode, message: impl Display) -> Self {
        Self { status, message: message.to_string() }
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
        Self::new(error.http_status(), error)
    }
}

impl From<BodyError> for HttpError {
    fn from(error: BodyError) -> Self {
        match error {
            BodyError::Io(_) => Self::bad_request(error),
            BodyError::TooLarge { .. } => Self::new(StatusCode::PAYLOAD_TOO_LARGE, error),
        }
    }
}

impl From<HttpError> for Response {
    fn from(HttpError { status, message }: HttpError) -> Self {
        let mut response = with_type("text/plain; charset=utf-8", format!("{message}\n").into());
        *response.status_mut() = status;
        response
    }
}

/// Returns a response with status 200 and a value as JSON.
///
/// # Errors
///
/// Returns status 500 if JSON cannot represent the value.
pub fn json(value: &impl Serialize) -> HttpResult {
    let failed = |error| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error);
    let mut body = serde_json::to_vec(value).map_err(failed)?;
    body.push(b'\n');
    Ok(with_type("application/json", body.into()))
}

/// Reads the body of a request as JSON, whatever its `Content-Type` says. For another limit than
/// 1 MiB, or another format, use [`Body::collect`].
///
/// # Errors
///
/// Returns status 413 if the body is longer, and 400 if it is invalid or incomplete.
pub async fn read_json<T: DeserializeOwned>(request: Request) -> Result<T, HttpError> {
    let body = request.into_body().collect(MAX_JSON_BYTES).await?;
    // Editors on Windows may save a file with a byte-order mark.
    let parsed = serde_json::from_slice(body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&body));
    parsed.map_err(|error| HttpError::bad_request(format!("the body is invalid: {error}")))
}

fn with_type(content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

const MAX_JSON_BYTES: usize = 1 << 20;
