//! The gRPC status for each error of kontiki.

use http::{HeaderMap, HeaderName};
use kontiki::Error;
use kontiki::http::{OUTCOME_HEADER, error_response};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

/// Converts an error of kontiki for the clients of your own services, as in
/// `node.propose(&command).await.map_err(status)?`.
///
/// The error of a command has its [outcome](OUTCOME_HEADER) in the metadata `kontiki-outcome`.
/// Only `not-applied` makes a retry safe: gRPC clients produce `UNAVAILABLE` themselves if the
/// connection breaks after the command was applied.
pub fn status(error: impl Into<Error>) -> Status {
    let error = error.into();
    let code = match error.http_status().as_u16() {
        400 | 413 => Code::InvalidArgument,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        409 | 410 | 421 => Code::FailedPrecondition,
        503 => Code::Unavailable,
        504 => Code::Unknown,
        _ => Code::Internal,
    };

    // The text of this response omits what a client must not see.
    let mut response = error_response(error);
    let outcome = response.headers_mut().remove(OUTCOME_HEADER);
    let mut headers = HeaderMap::new();
    if let Some(outcome) = outcome {
        headers.insert(HeaderName::from_static(OUTCOME_HEADER), outcome);
    }

    Status::with_metadata(code, response.body().trim_end(), MetadataMap::from_headers(headers))
}

#[cfg(test)]
mod tests {
    use kontiki::ProposeError;

    use super::*;

    #[test]
    fn only_a_command_without_effect_may_be_retried() {
        for (error, code, outcome) in [
            (ProposeError::Superseded, Code::Unavailable, "not-applied"),
            (ProposeError::Unknown, Code::Unknown, "unknown"),
            (ProposeError::SessionExpired, Code::FailedPrecondition, "unknown"),
            (
                ProposeError::TooLarge { bytes: 2, max_bytes: 1 },
                Code::InvalidArgument,
                "not-applied",
            ),
            (ProposeError::AlreadyApplied, Code::Internal, "applied"),
        ] {
            let status = status(error.clone());
            assert_eq!((status.code(), status.message()), (code, &*error.to_string()));
            assert_eq!(status.metadata().get(OUTCOME_HEADER).unwrap(), outcome);
        }
        assert!(status(kontiki::ReadError::TimedOut).metadata().is_empty());
    }
}
