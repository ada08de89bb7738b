//! Tells the operator what to do after a command has stopped the server.

use crate::common::id::{LogId, NodeId};
use crate::membership::{Member, Membership};

/// Returns advice for the operator after the state machine of this server, `id`, could not apply
/// one of the commands in `failed`. `supported` is the application version of this server.
///
/// A server with another release may have applied the command already. If this server dropped it,
/// the replicas would diverge.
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

    // A server with an older release may have applied a command that this release cannot read.
    let is_older = |member: &&Member| {
        member.id != id && !member.version.is_unknown() && member.version.application < supported
    };
    if let Some(older) = membership.all_members().find(is_older) {
        let name = older.label();
        return format!(
            "the member {name} runs an older release, which may have applied this command; go \
             back to the previous release on this server, and drop the command only if {name} has \
             stopped at it, too"
        );
    }

    let skip_argument = match failed {
        [only] => only.to_string(),
        // The failed command is not known exactly, so show a placeholder.
        _ => "TERM:INDEX".to_owned(),
    };
    // No member is known to run another release, but one may: a release may not have increased the
    // version, or the new version may not be in the log yet.
    format!(
        "if another server runs a newer release, finish the upgrade by installing it on this \
         server; if this server was just upgraded, go back to the previous release; if all servers \
         have stopped here, start a fixed release, or drop the command with \
         `kontiki data recover --skip {skip_argument}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::version::Version;

    #[test]
    fn upgraded_server_is_told_to_go_back_instead_of_skipping() {
        let version = Version { kontiki: 1, application: 1 };
        let old = Member { version, ..Member::voter(2.into(), "a2") };
        let mut membership = Membership::first([Member::voter(1.into(), "a1")]);
        membership.members.insert(old.id, old);

        let text = advice(&[LogId::default()], 1.into(), 2, &membership);
        assert!(text.contains("go back to the previous release"), "{text}");
        assert!(!text.contains("--skip"), "{text}");
    }
}
