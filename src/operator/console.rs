//! The web console: a single page that shows the cluster. It has no build step, and uses the same
//! API as scripts. The server computes the previews of changes, so that the rules exist once.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

pub(super) const PAGE: &str = include_str!("console.html");

/// Returns the Content-Security-Policy of the page. The browser executes only the script in the
/// page, and connects only to this server.
pub(super) fn content_security_policy() -> String {
    format!(
        "default-src 'none'; script-src '{}'; style-src '{}'; img-src data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash("script"),
        hash("style"),
    )
}

/// Returns the hash of the only element with this name.
fn hash(element: &str) -> String {
    let (_, rest) =
        PAGE.split_once(&format!("<{element}>")).expect("the page contains the element");
    let (content, _) =
        rest.split_once(&format!("</{element}>")).expect("the page contains the element");

    format!("sha256-{}", STANDARD.encode(Sha256::digest(content)))
}
