//! Decides which servers may join the cluster.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

use crate::common::id::GroupId;
use crate::error::panic_text;
use crate::membership::Member;
use crate::transport::{Proof, Rejection, RequestId};

/// Decides which servers may [join](crate::Raft::join) the cluster. By default, every server that
/// can reach the peer port may join.
///
/// Every member needs the same policy, because every member can become the leader. If there is a
/// secret and an approval callback, a server needs both to join.
///
/// The policy protects only joining. It does not encrypt anything, and it does not stop a host that
/// can read the traffic between members from sending messages in their name.
///
/// ```
/// use kontiki::{Config, JoinPolicy};
///
/// let secret = "f4b1d2c83a6e5907f4b1d2c83a6e5907"; // from a file, the same on all servers
/// let mut config = Config::default();
/// config.join_policy = JoinPolicy::new()
///     .with_secret(secret)
///     .with_approval(|member| member.name.starts_with("db-"));
/// ```
#[derive(Clone, Default)]
pub struct JoinPolicy {
    secret: Option<Arc<[u8]>>,
    approval: Option<Approval>,
}

type Approval = Arc<dyn Fn(&Member) -> bool + Send + Sync>;

impl JoinPolicy {
    /// Creates a policy that accepts every server.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires that a joining server knows this secret. The server proves it with the secret of
    /// its own policy. Use [`read_text`](crate::read_text) to read it from a file.
    ///
    /// The secret must have at least 16 bytes; a shorter one is a
    /// [`ConfigError`](crate::ConfigError). Use random bytes, because an attacker who records a
    /// request to join can test guesses. The secret is never sent. The request contains an
    /// HMAC-SHA256 that is valid for this server only.
    #[must_use]
    pub fn with_secret(mut self, secret: impl AsRef<[u8]>) -> Self {
        self.secret = Some(secret.as_ref().into());
        self
    }

    /// Requires that `approve` returns `true` for a server that wants to join.
    ///
    /// Members call `approve` in their event loop, so it must return quickly. It may be called
    /// several times for the same server, because a server retries its request if the response is
    /// lost. If `approve` panics, the server is rejected. Without a secret, the name, address and
    /// id of the member are unverified claims.
    #[must_use]
    pub fn with_approval(
        mut self,
        approve: impl Fn(&Member) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.approval = Some(Arc::new(approve));
        self
    }

    /// Returns the secret, or an empty slice.
    pub(crate) fn secret(&self) -> &[u8] {
        self.secret.as_deref().unwrap_or_default()
    }

    /// Returns whether the secret, if there is one, is long enough.
    pub(crate) fn is_valid(&self) -> bool {
        self.secret.as_ref().is_none_or(|secret| secret.len() >= MIN_SECRET_BYTES)
    }

    /// Returns the proof that this server knows the secret, for a request to join.
    pub(crate) fn prove(&self, group: GroupId, id: RequestId, member: &Member) -> Option<Proof> {
        let secret = self.secret.as_ref()?;
        Some(mac(secret, group, id, member).finalize().into_bytes().into())
    }

    pub(crate) fn check_secret(
        &self,
        group: GroupId,
        id: RequestId,
        member: &Member,
        proof: Option<&Proof>,
    ) -> Result<(), Rejection> {
        let Some(secret) = &self.secret else { return Ok(()) };
        let proof = proof.ok_or(Rejection::WrongSecret)?;
        // Compares in constant time.
        let verified = mac(secret, group, id, member).verify_slice(proof);
        verified.map_err(|_| Rejection::WrongSecret)
    }

    pub(crate) fn check_approval(&self, member: &Member) -> Result<(), Rejection> {
        let Some(approve) = &self.approval else { return Ok(()) };
        let approved = catch_unwind(AssertUnwindSafe(|| approve(member))).unwrap_or_else(|panic| {
            let panic = panic_text(&*panic);
            tracing::error!(panic, "the approval callback of the join policy panicked");
            false
        });
        if approved { Ok(()) } else { Err(Rejection::NotApproved) }
    }
}

impl fmt::Debug for JoinPolicy {
    /// Does not print the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinPolicy")
            .field("has_secret", &self.secret.is_some())
            .field("has_approval", &self.approval.is_some())
            .finish()
    }
}

impl PartialEq for JoinPolicy {
    /// Approval callbacks are equal if one is a clone of the other.
    fn eq(&self, other: &Self) -> bool {
        let approval = |policy: &Self| Some(Arc::as_ptr(policy.approval.as_ref()?).cast::<()>());
        approval(self) == approval(other) && self.secret == other.secret
    }
}

impl Eq for JoinPolicy {}

/// Returns the HMAC of all fields that an attacker could change in a copy of the request to let
/// another server join.
fn mac(secret: &[u8], group: GroupId, id: RequestId, member: &Member) -> Hmac<Sha256> {
    Hmac::new_from_slice(secret)
        .expect("HMAC accepts keys of any length")
        .chain_update(LABEL)
        .chain_update(group.0.to_le_bytes())
        .chain_update(id.origin.to_bytes())
        .chain_update(id.incarnation.to_le_bytes())
        .chain_update(id.number.to_le_bytes())
        .chain_update(member.encode())
}

/// Distinguishes this use of the secret from other uses.
const LABEL: &[u8] = b"kontiki join";
const MIN_SECRET_BYTES: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "a secret of the cluster";

    fn request(number: u64) -> RequestId {
        RequestId { origin: 4.into(), incarnation: 7, number }
    }

    #[test]
    fn proof_is_valid_for_one_request_only() {
        let policy = JoinPolicy::new().with_secret(SECRET);
        let (group, member) = (GroupId(1), Member::voter(4.into(), "a4").with_name("n4"));
        let proof = policy.prove(group, request(1), &member).unwrap();
        let check = |group, id, member: &Member, proof| {
            policy.check_secret(group, id, member, proof) == Ok(())
        };
        assert!(check(group, request(1), &member, Some(&proof)));
        assert!(!check(group, request(1), &member, None));
        assert!(!check(GroupId(2), request(1), &member, Some(&proof)));
        assert!(!check(group, request(2), &member, Some(&proof)));
        for other in [
            Member::voter(5.into(), "a4").with_name("n4"),
            Member::voter(4.into(), "a4").with_name("n5"),
            Member::voter(4.into(), "a5").with_name("n4"),
            Member::voter(4.into(), "4a4").with_name("n"),
            Member::learner(4.into(), "a4").with_name("n4"),
        ] {
            assert!(!check(group, request(1), &other, Some(&proof)), "{other:?}");
        }
        let wrong = JoinPolicy::new().with_secret("the secret of another cluster");
        let proof = wrong.prove(group, request(1), &member).unwrap();
        assert!(!check(group, request(1), &member, Some(&proof)));
    }

    #[test]
    fn debug_output_hides_the_secret() {
        let shown = format!("{:?}", JoinPolicy::new().with_secret(SECRET));
        assert_eq!(shown, "JoinPolicy { has_secret: true, has_approval: false }");
    }

    #[test]
    fn policies_are_equal_if_they_decide_the_same() {
        let approving = JoinPolicy::new().with_approval(|_| true);
        assert_eq!(approving, approving.clone());
        assert_ne!(approving, JoinPolicy::new().with_approval(|_| true));
        assert_ne!(approving, JoinPolicy::new());
        assert_eq!(JoinPolicy::new().with_secret(SECRET), JoinPolicy::new().with_secret(SECRET));
        assert_ne!(JoinPolicy::new().with_secret(SECRET), JoinPolicy::new());
    }
}
