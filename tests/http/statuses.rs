//! The HTTP statuses of errors.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki::backup::RestoreError;
use kontiki::host::GroupError;
use kontiki::{
    BootstrapError, Error, GroupId, JoinError, LogId, MembershipError, NoLeader, Outcome,
    ProposeError, ReadError, Removed, SnapshotError, StopReason, SubscriptionError, TransferError,
    Version,
};

/// Returns one error of each variant.
fn errors_of_commands() -> Vec<ProposeError> {
    let (log_id, version) = (LogId::default(), Version::default());
    vec![
        ProposeError::AlreadyApplied,
        ProposeError::Diverged,
        ProposeError::Encoding { reason: String::new() },
        ProposeError::InsideApply,
        ProposeError::LogFull { reason: "".into() },
        NoLeader::default().into(),
        ProposeError::NotYet { needs: version, active: version },
        ProposeError::Overloaded { limit: 1 },
        Removed::new(1, false).into(),
        ProposeError::Response { log_id, reason: String::new() },
        ProposeError::SessionExpired,
        ProposeError::Skipped { index: 0, source: Arc::new(ProposeError::Superseded) },
        ProposeError::StateMachine { log_id, reason: "".into() },
        ProposeError::StateReplaced,
        StopReason::Shutdown.into(),
        ProposeError::StorageFull,
        ProposeError::Superseded,
        ProposeError::TooLarge { bytes: 2, max_bytes: 1 },
        ProposeError::Unknown,
    ]
}

/// Returns the outcome and the status for each error in the first table of the guide.
fn documented() -> BTreeMap<&'static str, (&'static str, &'static str)> {
    let lines = include_str!("../../docs/guide/errors.md").lines();
    let rows = lines.skip_while(|line| !line.starts_with("| `"));
    let mut documented = BTreeMap::new();
    for row in rows.take_while(|line| line.starts_with('|')) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let names = cells[1].split('`').skip(1).step_by(2);
        documented.extend(names.map(|name| (name, (cells[2], cells[4]))));
    }
    documented
}

#[test]
fn errors_of_commands_agree_with_the_guide() {
    let mut documented = documented();
    for error in errors_of_commands() {
        let debug = format!("{error:?}");
        let name = debug.split(['(', ' ']).next().unwrap();
        assert!(debug.contains(&error.to_string()), "{debug}");
        let (outcome, status) = documented.remove(name).unwrap();
        let expected = match error.outcome() {
            Outcome::Applied => "applied",
            Outcome::NotApplied => "not applied",
            Outcome::Unknown => "unknown",
        };
        assert_eq!(outcome.split(':').next(), Some(expected), "{name}");
        let status = status.replace("the status of the other error", "503");
        assert_eq!(status, error.http_status().as_str(), "{name}");
    }
    assert_eq!(documented, BTreeMap::new(), "these errors do not exist");
}

/// A load balancer repeats a request after 503, and a client corrects it after 4xx.
#[test]
fn command_that_may_be_applied_is_not_repeated() {
    // Only an earlier request can have applied the command of an expired session.
    let may_be_applied =
        |error: &ProposeError| !error.is_not_applied() && *error != ProposeError::SessionExpired;
    for error in errors_of_commands().into_iter().filter(may_be_applied) {
        let wrapped: [Error; 3] = [
            error.clone().into(),
            GroupError::from(error.clone()).into(),
            RestoreError::from(error).into(),
        ];
        for error in wrapped {
            assert!(matches!(error.http_status().as_u16(), 500 | 504), "{error:?}");
        }
    }
}

#[test]
fn other_errors_have_a_status() {
    let group = GroupId(1);
    let expected: [(Error, u16); 16] = [
        (BootstrapError::Stopped(StopReason::Shutdown).into(), 504),
        (GroupError::Elsewhere { group, servers: Vec::new() }.into(), 421),
        (GroupError::NotFound { group }.into(), 404),
        (GroupError::Pending { group }.into(), 504),
        (GroupError::Read(ReadError::TimedOut).into(), 504),
        (JoinError::WrongSecret.into(), 403),
        (MembershipError::LastVoter.into(), 409),
        (MembershipError::Unconfirmed.into(), 504),
        (ReadError::InsideApply.into(), 500),
        (ReadError::TimedOut.into(), 503),
        (Removed::new(1, true).into(), 503),
        (SnapshotError::Uninitialized.into(), 503),
        (StopReason::Shutdown.into(), 503),
        (SubscriptionError::MissingEvents { after: 1 }.into(), 410),
        (TransferError::Unknown.into(), 504),
        ("an error of the application".into(), 500),
    ];
    for (error, status) in expected {
        assert_eq!(error.http_status(), status, "{error:?}");
    }
}
