//! The web console: a single page that shows the cluster. It has no build step, and uses the same
//! API as scripts. `cargo xtask console` tests it in a browser.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

/// Returns the page with its styles and its script.
pub(super) fn page() -> String {
    include_str!("page.html")
        .replace("<style></style>", &format!("<style>{STYLE}</style>"))
        .replace("<script></script>", &format!("<script>{SCRIPT}</script>"))
}

/// Returns the Content-Security-Policy of the page. The browser executes only the script in the
/// page, and connects only to this server.
pub(super) fn content_security_policy() -> String {
    format!(
        "default-src 'none'; script-src '{}'; style-src '{}'; img-src data:; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash(SCRIPT),
        hash(STYLE),
    )
}

fn hash(content: &str) -> String {
    format!("sha256-{}", STANDARD.encode(Sha256::digest(content)))
}

const STYLE: &str = include_str!("style.css");
/// The files share one scope. `main.js` starts the page, so it must be the last one.
const SCRIPT: &str = concat!(
    "\"use strict\";\n",
    include_str!("elements.js"),
    include_str!("api.js"),
    include_str!("sign_in.js"),
    include_str!("problems.js"),
    include_str!("offers.js"),
    include_str!("actions.js"),
    include_str!("servers.js"),
    include_str!("activity.js"),
    include_str!("groups.js"),
    include_str!("main.js"),
);
