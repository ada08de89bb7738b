//! Authorization of requests.

use std::sync::{Arc, PoisonError, RwLock};

use http::request::Parts;
use http::{HeaderValue, Method};
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

/// What a token allows. Most applications use only [`Management`](Self::Management).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Permission {
    /// The configuration and the state of one server.
    AgentRead,
    /// Everything, including membership changes and restoring a backup.
    Management,
    /// The state of the cluster: its members, their addresses, states and positions in the log, and
    /// the list of groups.
    NodeRead,
    /// The settings of autopilot and the health of the servers.
    OperatorRead,
    /// Changes of the settings of autopilot, the allowance for a cleanup of full disks, and
    /// comparisons of the states.
    /// Includes [`OperatorRead`](Self::OperatorRead) and [`SnapshotSave`](Self::SnapshotSave), as
    /// in Nomad.
    OperatorWrite,
    /// Writing a backup, which contains the whole state.
    SnapshotSave,
}

impl Permission {
    fn includes(self, required: Self) -> bool {
        match (self, required) {
            (Self::Management, _) => true,
            (Self::OperatorWrite, Self::OperatorRead | Self::SnapshotSave) => true,
            _ => self == required,
        }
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
/// An empty list allows no request that needs a [`Permission`].
///
/// ```no_run
/// use std::sync::Arc;
///
/// use kontiki::Raft;
/// use kontiki::operator::{ApiConfig, OperatorApi, Permission, TokenList};
///
/// fn operator_api(raft: Raft) -> std::io::Result<(OperatorApi, Arc<TokenList>)> {
///     let tokens = Arc::new(TokenList::new(None::<String>));
///     load_tokens(&tokens)?;
///     let api = OperatorApi::new(raft, tokens.clone(), ApiConfig::default());
///     Ok((api, tokens))
/// }
///
/// /// Call this again to change the tokens while the server runs.
/// fn load_tokens(tokens: &TokenList) -> std::io::Result<()> {
///     tokens.replace([
///         (kontiki::read_text("/etc/flags/operator-token")?, Permission::Management),
///         (kontiki::read_text("/etc/flags/backup-token")?, Permission::SnapshotSave),
///     ]);
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct TokenList(RwLock<Vec<TokenEntry>>);

#[derive(Debug)]
struct TokenEntry {
    digest: [u8; 32],
    permission: Permission,
}

impl TokenList {
    /// Creates a list of management tokens, for example the lines of a file that
    /// [`read_text`](crate::read_text) returns. For one token, use [`single`](Self::single).
    ///
    /// Empty lines and comments are no tokens. A comment begins with `#`, at the beginning of a
    /// line or after a space.
    pub fn new<T: AsRef<str>>(tokens: impl IntoIterator<Item = T>) -> Self {
        let list = Self(RwLock::default());
        list.replace(tokens.into_iter().map(|token| (token, Permission::Management)));
        list
    }

    /// Creates a list with one management token. The rules of [`new`](Self::new) apply to it.
    #[must_use]
    pub fn single(token: &str) -> Self {
        Self::new([token])
    }

    /// Replaces all tokens. A token with several permissions is listed several times.
    pub fn replace<T: AsRef<str>>(&self, tokens: impl IntoIterator<Item = (T, Permission)>) {
        let mut entries = Vec::new();
        for (token, permission) in tokens {
            let token = without_comment(token.as_ref());
            if !token.is_empty() {
                entries.push(TokenEntry { digest: digest(token), permission });
            }
        }

        *self.0.write().unwrap_or_else(PoisonError::into_inner) = entries;
    }
}

impl Authorizer for TokenList {
    fn allows(&self, token: Option<&str>, permission: Permission) -> bool {
        let Some(token) = token else { return false };
        let received = digest(token);
        let entries = self.0.read().unwrap_or_else(PoisonError::into_inner);

        // Compare all tokens without short-circuit operators, so that the response time does not
        // reveal which one matches.
        let mut is_allowed = false;
        for entry in entries.iter() {
            let is_same = bool::from(entry.digest.ct_eq(&received));
            is_allowed |= is_same & entry.permission.includes(permission);
        }
        is_allowed
    }
}

/// Returns the token in a line of a file, which is empty if there is none.
fn without_comment(line: &str) -> &str {
    // A line that only looks like a comment, because it begins with an invisible character, must
    // not become a token either.
    if line.chars().find(char::is_ascii_graphic) == Some('#') {
        return "";
    }

    let comment = line.find(" #").into_iter().chain(line.find("\t#")).min();
    line[..comment.unwrap_or(line.len())].trim()
}

fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token.as_bytes()).into()
}

/// Returns whether the page of another site has made a browser send this request. Browsers do not
/// show the response to that page, so read requests are harmless.
pub(crate) fn is_forged(head: &Parts) -> bool {
    head.method != Method::GET && is_cross_origin(head)
}

fn is_cross_origin(head: &Parts) -> bool {
    if let Some(site) = head.headers.get("sec-fetch-site") {
        return matches!(site.as_bytes(), b"cross-site" | b"same-site");
    }

    // Browsers send `Sec-Fetch-Site` only over HTTPS or to localhost, so fall back to `Origin`.
    let Some(origin) = head.headers.get("origin").map(HeaderValue::as_bytes) else { return false };
    let host = match head.headers.get("host") {
        Some(host) => host.as_bytes(),
        // HTTP/2 has the host in the URI.
        None => head.uri.authority().map_or("", |authority| authority.as_str()).as_bytes(),
    };
    origin != [b"http://", host].concat() && origin != [b"https://", host].concat()
}

pub(crate) const FORGED: &str =
    "requests from pages of other sites are rejected; a proxy must pass the header Host on";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_tokens_are_accepted() {
        use Permission::{Management, SnapshotSave};
        let list = TokenList::new(["secret", " other \n", ""]);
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

    #[test]
    fn comment_is_no_token() {
        let lines = ["# admins", "  #old", "\u{feff}# marked", "one # first", "two\t#x", "a#b"];
        let list = TokenList::new(lines);
        let allows = |token| list.allows(Some(token), Permission::Management);

        for token in ["one", "two", "a#b"] {
            assert!(allows(token), "{token}");
        }
        for text in ["# admins", "#old", "old", "\u{feff}# marked", "one # first", "first", "a"] {
            assert!(!allows(text), "{text}");
        }
    }
}
