//! Tells the operator what to do after a command has stopped the server.

use crate::common::id::{LogId, NodeId};
use crate::membership::{Member, Membership};

/// Returns the advice after one of the commands in `failed` has failed on the server `id`, which
/// supports the application version `supported`.
///
/// A server with a newer release may have applied the command already. If the older servers dropped
/// it, the replicas would diverge.
pub(super) fn advice(
    failed: &[LogId],
    id: NodeId,
    supported: u32,
    membership: &Membership,
) -> String {
    // After a rollback, the membership still has the newer version of this server.
    let is_newer = |member: &&Member| member.id != id && member.version.application > supported;
    if let Some(newer) = membership.all_members().find(is_newer) {
        let name = newer.label();
        let version = newer.version.application;
        return format!(
            "the member {name} supports version {version} of the commands, and this server only \
             version {supported}, so a newer release may have proposed and applied this command; \
             finish the upgrade by installing that release on this server, and do not drop the \
             command"
        );
    }

    let skip = match failed {
        [only] => only.to_string(),
        _ => "TERM:INDEX".to_owned(),
    };
    // The new release may not have increased its version, or its announcement may not be in the
    // log.
    format!(
        "if another server runs a newer release, finish the upgrade by installing it on this \
         server; otherwise, start a fixed release, or drop the command with \
         `kontiki data recover --skip {skip}`"
    )
}
