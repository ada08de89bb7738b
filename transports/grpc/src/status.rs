//! The gRPC status for each error of kontiki.

use kontiki::Error;
use tonic::{Code, Status};

/// Converts an error of kontiki for the clients of your own services, as in
/// `node.propose(&command).await.map_err(status)?`.
///
/// The code is `UNAVAILABLE` only if the request had no effect, so clients may retry it. It is
/// `UNKNOWN` if the command may have been applied. Other codes mean that a retry does not help.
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
    Status::new(code, error.to_string())
}

#[cfg(test)]
mod tests {
    use kontiki::ProposeError;

    use super::*;

    #[test]
    fn only_a_command_without_effect_may_be_retried() {
        for (error, code) in [
            (ProposeError::Superseded, Code::Unavailable),
            (ProposeError::Unknown, Code::Unknown),
            (ProposeError::SessionExpired, Code::FailedPrecondition),
            (ProposeError::TooLarge { bytes: 2, max_bytes: 1 }, Code::InvalidArgument),
            (ProposeError::AlreadyApplied, Code::Internal),
        ] {
            let status = status(error.clone());
            assert_eq!((status.code(), status.message()), (code, &*error.to_string()));
        }
    }
}
