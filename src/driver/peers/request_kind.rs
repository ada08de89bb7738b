//! What waits for the response to a request that this server has sent.

use crate::driver::commands::caller::Bundle;
use crate::driver::shared::budget::Permit;
use crate::transport::{Rejection, Reply};

/// The requested operation, with the receiver of the response.
#[derive(Debug)]
pub(crate) enum RequestKind {
    /// A request whose response only needs to reach its caller.
    Call(ResponseHandler),
    /// Requests the cluster of the server at `address`.
    Discover {
        round: u64,
        address: String,
    },
    /// Requests the commit index that a restarted server must apply before it is ready.
    FirstCommit,
    Join,
    Propose {
        bundle: Bundle,
        permit: Permit,
    },
    /// The number of the round to confirm.
    ReadIndex(u64),
}

/// Converts a response to the result of an operation, and passes the result to its caller.
pub(crate) struct ResponseHandler(
    pub(crate) Box<dyn FnOnce(Result<Reply, Rejection>) + Send + Sync>,
);

impl std::fmt::Debug for ResponseHandler {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ResponseHandler")
    }
}
