//! Decides which clients may use the server.

use std::net::ToSocketAddrs as _;
use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use http::header::AUTHORIZATION;
use http::{Request, Response, StatusCode};
use kontiki::http::{Body, Handler};
use kontiki::operator::{AllowAll, Authorizer, Permission, TokenList};
use kontiki_examples::output::Failure;

/// The clients that may use the operator API, and those that may use the store.
pub(crate) struct Access {
    pub(crate) operator: Arc<dyn Authorizer>,
    store: Arc<dyn Authorizer>,
}

impl Access {
    /// Returns the rules for a server that listens on `address`. If other machines can reach it,
    /// there must be tokens, and the store needs one, too.
    pub(crate) fn new(address: &str, token_file: Option<&Path>) -> Result<Self, Failure> {
        let resolved = address.to_socket_addrs();
        let mut resolved =
            resolved.map_err(|error| format!("cannot listen on {address}: {error}"))?;
        let is_loopback = resolved.all(|address| address.ip().is_loopback());

        let everyone: Arc<dyn Authorizer> = Arc::new(AllowAll::new());
        let operator = match token_file {
            Some(path) => Arc::new(read_tokens(path)?),
            None if is_loopback => everyone.clone(),
            None => {
                return Err(format!("other machines can reach {address}: set --token-file").into());
            }
        };
        let store = if is_loopback { everyone } else { operator.clone() };
        Ok(Self { operator, store })
    }

    /// Wraps the handler of the store.
    pub(crate) fn protect(self, service: impl Handler) -> impl Handler {
        Protected { authorizer: self.store, service }
    }
}

fn read_tokens(path: &Path) -> Result<TokenList, Failure> {
    let text = kontiki::read_text(path)?;
    if text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#')) {
        // Without a token, the cluster could not be managed. This is probably a mistake.
        return Err(format!("{} contains no token", path.display()).into());
    }
    Ok(TokenList::new(text.lines()))
}

/// Rejects requests for `/kv` without an accepted token.
struct Protected<H> {
    authorizer: Arc<dyn Authorizer>,
    service: H,
}

#[async_trait]
impl<H: Handler> Handler for Protected<H> {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let header = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = header.and_then(|header| header.strip_prefix("Bearer "));
        let is_for_store = request.uri().path().starts_with("/kv");
        if is_for_store && !self.authorizer.allows(token, Permission::Management) {
            let mut response = Response::new("send `Authorization: Bearer TOKEN`\n".into());
            *response.status_mut() = StatusCode::FORBIDDEN;
            return response;
        }
        self.service.handle(request).await
    }
}
