//! Tells the operator what to do after a command has stopped the server.

use crate::common::id::{LogId, NodeId};
use crate::membership::{Member, Membership};

/// Returns advice for the operator after the state machine of this server, `id`, could not apply
/// one of the commands in `failed`. `supported` is the application version of this server.
///
/// A server with a newer release may have applied the command already. If the older servers dropped
/// it, the replicas would diverge.
pub(super) fn advice(
    failed: &[LogId],
    id: NodeId,
    supported: u32,
    membership: &Membership,
) -> String {
    // Ignore this server itself: after a rollback, the membership still lists its newer version.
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

    let skip_argument = match failed {
        [only] => only.to_string(),
        // The failed command is not known exactly, so show a placeholder.
        _ => "TERM:INDEX".to_owned(),
    };
    // No member is known to be newer, but one may still be: its release may not have increased the
    // version, or the new version may not be in the log yet.
    format!(
        "if another server runs a newer release, finish the upgrade by installing it on this \
         server; otherwise, start a fixed release, or drop the command with \
         `kontiki data recover --skip {skip_argument}`"
    )
}
