//! Tells clients whether their command was applied.

use http::header::{CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use http::{Response, StatusCode};

use super::public_text;
use crate::handle::any_error::Error;
#[cfg(all(feature = "storage-file", feature = "typed"))]
use crate::results::group::GroupError;
use crate::results::operations::{Outcome, ProposeError};

/// The header, and the key in gRPC metadata, with the [`Outcome`] of a failed command:
/// `not-applied`, `unknown` or `applied`.
///
/// A status alone proves nothing, because proxies and gRPC clients also produce 503 and
/// `UNAVAILABLE`. The outcome concerns one command, and holds only if no proxy has retried the
/// request; see [the guide](crate::guide::errors#clients-of-your-service).
pub const OUTCOME_HEADER: &str = "kontiki-outcome";

/// Returns the response for an error: its [status](Error::http_status), its message as plain text,
/// and, for the error of a command, the [outcome](OUTCOME_HEADER).
///
/// A handler of axum can return it, as in `node.propose(&command).await.map_err(error_response)?`.
/// Other errors have no outcome, because a handler may read after its command was applied.
///
/// The text of an application's error or panic may contain stored values, so it is only logged. The
/// response names the kind of the failure.
pub fn error_response(error: impl Into<Error>) -> Response<String> {
    let error = error.into();
    text_response(error.http_status(), outcome_of(&error), &public_text::of_error(&error))
}

pub(crate) fn outcome_of(error: &Error) -> Option<Outcome> {
    match error {
        // The client must not repeat the call if its earlier command may have been applied.
        Error::Propose(ProposeError::Skipped { source, .. }) => Some(source.outcome()),
        Error::Propose(error) => Some(error.outcome()),
        #[cfg(all(feature = "storage-file", feature = "typed"))]
        Error::Group(GroupError::Propose(error)) => Some(error.outcome()),
        _ => None,
    }
}

pub(crate) fn text_response(
    status: StatusCode,
    outcome: Option<Outcome>,
    message: &str,
) -> Response<String> {
    let mut response = Response::new(format!("{message}\n"));
    *response.status_mut() = status;
    if let Some(outcome) = outcome {
        let text = match outcome {
            Outcome::Applied => "applied",
            Outcome::NotApplied => "not-applied",
            Outcome::Unknown => "unknown",
        };
        response.headers_mut().insert(OUTCOME_HEADER, HeaderValue::from_static(text));
    }
    without_sniffing(response)
}

/// Makes a response without a type plain text. A browser would otherwise run text that a user has
/// stored as HTML, on the origin where the console keeps its token.
pub(crate) fn without_sniffing<B>(mut response: Response<B>) -> Response<B> {
    // The headers of a 304 replace those of the cached response.
    let has_content =
        ![StatusCode::NO_CONTENT, StatusCode::NOT_MODIFIED].contains(&response.status());
    let headers = response.headers_mut();
    if has_content {
        headers.entry(CONTENT_TYPE).or_insert(PLAIN_TEXT);
    }
    headers.entry(X_CONTENT_TYPE_OPTIONS).or_insert(NO_SNIFFING);
    response
}

const NO_SNIFFING: HeaderValue = HeaderValue::from_static("nosniff");
const PLAIN_TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
