//! Errors with the status and text that Nomad's clients expect.

use http::StatusCode;

use crate::backup::{BackupError, RestoreError};
use crate::common::error_chain::Chain;
use crate::common::id::NodeId;
use crate::error::StopReason;
use crate::http::public_text;
use crate::membership::{MembershipError, Role};
use crate::operator::call::Selector;
use crate::results::operations::{ProposeError, ReadError, TransferError};
use crate::results::status::Status;

pub(crate) struct ApiError {
    pub(crate) status: StatusCode,
    /// `None` sends neither a body nor a content type. An empty text would send a content type.
    pub(crate) text: Option<String>,
    pub(crate) location: Option<String>,
    /// Whether the request is known to have changed nothing, which a status of 500 does not tell.
    pub(crate) had_no_effect: bool,
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self { text: Some(text.into()), ..Self::without_body(status) }
    }

    pub(crate) fn without_body(status: StatusCode) -> Self {
        Self { status, text: None, location: None, had_no_effect: false }
    }

    pub(crate) fn redirect(location: String) -> Self {
        Self { location: Some(location), ..Self::without_body(StatusCode::TEMPORARY_REDIRECT) }
    }

    /// Marks the error of a request that has changed nothing.
    pub(crate) fn without_effect(self) -> Self {
        Self { had_no_effect: true, ..self }
    }

    pub(crate) fn bad_request(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text)
    }

    pub(crate) fn internal(text: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, text)
    }

    pub(crate) fn no_leader() -> Self {
        Self::internal("No cluster leader").without_effect()
    }

    pub(crate) fn leader_unknown() -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "No cluster leader").without_effect()
    }

    pub(crate) fn no_path_to_region() -> Self {
        Self::internal("No path to region")
    }

    pub(crate) fn permission_denied() -> Self {
        Self::new(StatusCode::FORBIDDEN, "Permission denied")
    }

    pub(crate) fn malformed_address(reason: &str) -> Self {
        Self::bad_request(format!("address must be in IP:port format: {reason}"))
    }

    /// Creates the error for an unknown member. Its status depends on the operation.
    pub(crate) fn not_found(status: StatusCode, selector: &Selector) -> Self {
        let (kind, text) = match selector {
            Selector::Address { text, .. } => ("address", text),
            Selector::Id(text) => ("id", text),
        };
        Self::new(status, format!("{kind} {text:?} was not found in the Raft configuration"))
    }

    pub(crate) fn not_voter(id: NodeId) -> Self {
        Self::bad_request(format!("server \"{id}\" is not a voter"))
    }

    pub(crate) fn last_voter(status: &Status) -> Self {
        let learners = status.membership.members().filter(|member| member.role == Role::Learner);
        let learners =
            learners.map(|learner| format!("{{Nonvoter {} {}}}", learner.id, learner.address));
        let learners = learners.collect::<Vec<_>>().join(" ");
        Self::internal(format!("need at least one voter in configuration: {{[{learners}]}}"))
    }

    /// Creates the error for the removal of one of the two voters beside a witness. Nomad has no
    /// witness, so none of its clients expects another status.
    pub(crate) fn voter_of_pair(id: NodeId) -> Self {
        let text = format!(
            "a witness needs exactly two servers with data; remove this server together with the \
             witness: `kontiki operator raft remove-witness --with-peer {id}`"
        );
        Self::new(StatusCode::CONFLICT, text)
    }

    pub(crate) fn not_ready() -> Self {
        Self::internal("Not ready to serve consistent reads")
    }

    /// Creates the error of a stopped node. Nomad reports it before it checks the token.
    pub(crate) fn stopped(reason: &StopReason) -> Self {
        match reason {
            StopReason::Shutdown => Self::internal("raft is already shutdown"),
            reason => Self::internal(public_text::of_stop(reason)),
        }
    }

    pub(crate) fn read(error: ReadError) -> Self {
        match error {
            ReadError::NoLeader(_) => Self::no_leader(),
            ReadError::Stopped(reason) => Self::stopped(&reason),
            ReadError::TimedOut => Self::not_ready(),
            error => Self::internal(Chain(&error).to_string()),
        }
    }

    pub(crate) fn membership(error: &MembershipError) -> Self {
        match error {
            MembershipError::NoLeader(_) => Self::no_leader(),
            MembershipError::Stopped(reason) => Self::stopped(reason),
            MembershipError::Unknown => Self::internal("leadership lost while committing log"),
            error => Self::internal(Chain(error).to_string()),
        }
    }

    pub(crate) fn backup(error: &BackupError) -> Self {
        match error {
            BackupError::Read(error) => Self::read(error.clone()),
            error => Self::internal(format!("Raft error when taking snapshot: {}", Chain(error))),
        }
    }

    pub(crate) fn restore(error: &RestoreError) -> Self {
        let text = format!("failed to restore from snapshot: {}", Chain(error));
        match error {
            RestoreError::Propose(ProposeError::NoLeader(_)) => Self::no_leader(),
            RestoreError::Rejected { .. } => Self::bad_request(text),
            _ => Self::internal(text),
        }
    }

    pub(crate) fn transfer_failed(attempts: u32, error: &TransferError) -> Self {
        let text = "failed to transfer leadership in";
        Self::internal(format!("{text} {attempts} attempts. last error: {}", Chain(error)))
    }
}
