//! Authorization of requests.

use std::sync::{Arc, PoisonError, RwLock};

use http::request::Parts;
use http::{HeaderValue, Method};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use crate::common::text::BYTE_ORDER_MARK;

/// What a token allows. Most applications use only [`Management`](Self::Management).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Permission {
    /// The configuration and the state of one server.
    AgentRead,
    /// Everything, including changes of the members and the restoration of a backup.
    Management,
    /// The state of the cluster: its members, their addresses, states and positions in the log, and
    /// the list of groups.
    NodeRead,
    /// The settings of autopilot and the health of the servers.
    OperatorRead,
    /// Changes of the settings of autopilot. Includes [`OperatorRead`](Self::OperatorRead) and
    /// [`SnapshotSave`](Self::SnapshotSave), as in Nomad.
    OperatorWrite,
    /// Writing a backup, which contains the whole state.
    SnapshotSave,
}

impl Permission {
    fn includes(self, other: Self) -> bool {
        let is_included = match other {
            Self::OperatorRead | Self::SnapshotSave => self == Self::OperatorWrite,
            _ => false,
        };
        self == Self::Management || self == other || is_included
    }
}

/// Decides which tokens allow a request.
pub trait Authorizer: Send + Sync + 'static {
    /// Returns whether a request with this token has a permission. `None` is a request without a
    /// token.
    fn allows(&self, token: Option<&str>, permission: Permission) -> bool;
}

/// Passes every call to the shared authorizer.
impl<A: Authorizer + ?Sized> Authorizer for Arc<A> {
    fn allows(&self, token: Option<&str>, permission: Permission) -> bool {
        (**self).allows(token, permission)
    }
}

/// Allows every request (ACLs are disabled).
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct AllowAll;

impl AllowAll {
    /// Creates the authorizer.
    #[must_use]
    pub fn new() -> Self {
        Self
    }
}

impl Authorizer for AllowAll {
    fn allows(&self, _: Option<&str>, _: Permission) -> bool {
        true
    }
}

/// A list of tokens, which can be replaced while the server runs.
///
/// Only the SHA-256 digests of the tokens are stored. They are compared in constant time.
#[derive(Debug)]
pub struct TokenList(RwLock<Vec<TokenEntry>>);

#[derive(Debug)]
struct TokenEntry {
    digest: [u8; 32],
    permission: Permission,
}

impl TokenList {
    /// Creates a list of management tokens, for example the lines of a file that
    /// [`read_text`](crate::read_text) returns. Empty tokens are ignored, because they would allow
    /// requests without a token.
    pub fn new<T: AsRef<str>>(tokens: impl IntoIterator<Item = T>) -> Self {
        let list = Self(RwLock::default());
        list.replace(tokens.into_iter().map(|token| (token, Permission::Management)));
        list
    }

    /// Replaces all tokens. A token with several permissions is listed several times.
    pub fn replace<T: AsRef<str>>(&self, tokens: impl IntoIterator<Item = (T, Permission)>) {
        let entry = |(token, permission): (T, Permission)| {
            // A token from a file that was saved on Windows may begin with a byte-order mark.
            let token = token.as_ref().trim_start_matches(BYTE_ORDER_MARK).trim();
            (!token.is_empty()).then(|| TokenEntry { digest: digest(token), permission })
        };
        let entries = tokens.into_iter().filter_map(entry).collect();
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = entries;
    }
}

impl Authorizer for TokenList {
    fn allows(&self, token: Option<&str>, permission: Permission) -> bool {
        let Some(token) = token else { return false };
        let received = digest(token);
        let entries = self.0.read().unwrap_or_else(PoisonError::into_inner);
        // Compares all tokens, so that the response time does not reveal which one matches.
        entries.iter().fold(false, |found, known| {
            let is_same = bool::from(known.digest.ct_eq(&received));
            found | (is_same & known.permission.includes(permission))
        })
    }
}

fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token.as_bytes()).into()
}

/// Returns whether the page of another site has made a browser send this request. Browsers do not
/// show the response to that page, so read requests are harmless.
pub(crate) fn is_forged(head: &Parts) -> bool {
    let header = |name: &str| head.headers.get(name).map(HeaderValue::as_bytes);
    let is_foreign = match (header("sec-fetch-site"), header("origin")) {
        (Some(site), _) => matches!(site, b"cross-site" | b"same-site"),
        // Browsers send the first header only with HTTPS, or to the own machine.
        (None, Some(origin)) => {
            // HTTP/2 has the host in the URI.
            let authority = || head.uri.authority().map(|host| host.as_str().as_bytes());
            let host = header("host").or_else(authority).unwrap_or_default();
            let own = |scheme: &str| [scheme.as_bytes(), host].concat();
            origin != own("http://") && origin != own("https://")
        }
        (None, None) => false,
    };
    head.method != Method::GET && is_foreign
}

pub(crate) const FORGED: &str = "requests from pages of other sites are rejected";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_tokens_are_accepted() {
        use Permission::{Management, SnapshotSave};
        let list = TokenList::new(["\u{feff}secret", " other \n", "", "\u{feff}"]);
        assert!(
            list.allows(Some("secret"), Management) && list.allows(Some("other"), SnapshotSave)
        );
        assert!(!list.allows(Some("Secret"), Management));
        assert!(!list.allows(Some(""), Management) && !list.allows(None, Management));
        list.replace([("new", Management), ("backup", SnapshotSave)]);
        assert!(!list.allows(Some("secret"), Management) && list.allows(Some("new"), Management));
        assert!(list.allows(Some("backup"), SnapshotSave));
        assert!(!list.allows(Some("backup"), Management));
        list.replace([("operator", Permission::OperatorWrite)]);
        assert!(list.allows(Some("operator"), SnapshotSave));
        assert!(list.allows(Some("operator"), Permission::OperatorRead));
        assert!(!list.allows(Some("operator"), Permission::AgentRead));
        assert!(AllowAll.allows(None, Management));
    }
}
