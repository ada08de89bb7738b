//! The responses that an application builds from errors.

use kontiki::backup::BackupError;
use kontiki::http::{OUTCOME_HEADER, error_response};
use kontiki::service::HttpError;
use kontiki::{MayStopError, NoLeader, ProposeError, ReadError};

#[test]
fn response_contains_the_status_the_outcome_and_the_message() {
    for (error, status, outcome) in
        [(ProposeError::Superseded, 503, "not-applied"), (ProposeError::Unknown, 504, "unknown")]
    {
        let response = error_response(error.clone());

        assert_eq!(response.status(), status);
        assert_eq!(response.headers()[OUTCOME_HEADER], outcome);
        assert_eq!(response.body(), &format!("{error}\n"));
        assert_eq!(error.is_retriable(), status == 503);
    }
}

#[test]
fn errors_of_routes_have_a_status() {
    assert_eq!(HttpError::bad_request("no number").status(), 400);
    assert_eq!(HttpError::from(BackupError::Read(ReadError::TimedOut)).status(), 503);
    assert_eq!(HttpError::from(MayStopError::NoLeader).status(), 503);
    assert_eq!(NoLeader::default().http_status(), 503);
}
