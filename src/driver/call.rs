//! The calls that handles pass to the event loop.

use std::time::Instant;

use bytes::Bytes;

use super::commands::caller::ProposeCaller;
use super::features::events::FeatureCall;
use super::next::ChangeRequest;
use super::responder::{
    ExportResult, ProgressResult, ReadResult, Responder, SnapshotResult, TransferResult,
};
use crate::common::id::NodeId;
use crate::error::{NoLeader, StopReason};
use crate::transport::probe::{Probe, QueryMessage};

/// A call of a handle, with the receiver of its result.
#[derive(Debug)]
pub(crate) enum Call {
    /// Appends commands only if this server leads, and its log ends at the position `last`. The
    /// response is the new end of the log. Otherwise, the responder is dropped.
    #[cfg_attr(
        not(all(feature = "storage-file", feature = "typed")),
        expect(dead_code, reason = "only hosts use it")
    )]
    AppendAfter {
        last: u64,
        commands: Vec<Bytes>,
        responder: Responder<u64>,
    },
    /// Boxed, because the queue of calls moves commands far more often.
    Change(Box<ChangeRequest>),
    /// Requests the state for a backup, which reads it this number of times.
    #[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "only backups use it"))]
    Export(usize, Responder<ExportResult>),
    Feature(FeatureCall),
    /// Sends a probe to a member.
    #[cfg_attr(
        not(all(feature = "storage-file", feature = "typed")),
        expect(dead_code, reason = "only hosts use it")
    )]
    Probe(NodeId, Box<Probe>),
    Progress(Responder<ProgressResult>),
    Propose(Bytes, ProposeCaller),
    /// An atomic batch: commands that must be proposed together.
    ProposeMany(Vec<(Bytes, ProposeCaller)>),
    /// Sends a query to all other members.
    Query(QueryMessage),
    Read(Responder<ReadResult>),
    Shutdown,
    Snapshot(Responder<SnapshotResult>),
    Transfer {
        to: NodeId,
        responder: Responder<TransferResult>,
        /// A handle may make several attempts until this deadline.
        deadline: Instant,
    },
    /// Only wakes an idle node that sleeps.
    Wake,
}

impl Call {
    /// Fails the call because the node has stopped.
    pub(crate) fn fail(self, reason: &StopReason) {
        let reason = reason.clone();
        match self {
            Self::Change(request) => request.responder.fail(reason),
            Self::Export(_, responder) => responder.fail(reason),
            Self::Feature(call) => call.fail(reason),
            Self::Progress(responder) => responder.fail(NoLeader::default()),
            Self::Propose(_, caller) => caller.respond(Err(reason.into())),
            Self::ProposeMany(batch) => {
                for (_, caller) in batch {
                    caller.respond(Err(reason.clone().into()));
                }
            }
            // The caller learns of the stop from the status of the node.
            Self::Query(_) => {}
            // This call has no responder.
            Self::Probe(..) => {}
            Self::Read(responder) => responder.fail(reason),
            // The caller waits until the stores are released.
            Self::Shutdown | Self::Wake => {}
            Self::Snapshot(responder) => responder.fail(reason),
            // The caller notices that the responder is dropped.
            Self::AppendAfter { .. } => {}
            Self::Transfer { responder, .. } => responder.fail(reason),
        }
    }
}
