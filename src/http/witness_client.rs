//! A witness behind an HTTP server.

use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use http::header::{AUTHORIZATION, CACHE_CONTROL, ETAG, IF_MATCH, IF_NONE_MATCH};
use http::request::Builder;
use http::{Method, Request, Response, StatusCode, Uri};

use super::{Body, Client};
use crate::runtime::{Net, Runtime};
use crate::witness::{MAX_OBJECT_BYTES, Witness, check_name};

/// A [`Witness`] behind an HTTP server that has entity tags, and obeys `If-Match` and
/// `If-None-Match` in a `PUT`. `kontiki witness` and [`WitnessHandler`](super::WitnessHandler) do.
///
/// ```
/// use kontiki::{http::HttpWitness, runtime::Smol};
///
/// let witness = HttpWitness::new(Smol::new(), "http://c.example:4650")?.with_token("secret");
/// # Ok::<(), std::io::Error>(())
/// ```
pub struct HttpWitness {
    client: Client,
    address: String,
    /// The part of the URL between the address and the name of an object.
    path: String,
    token: Option<String>,
}

impl HttpWitness {
    /// Uses the objects below `url`, which begins with `http://`.
    ///
    /// # Errors
    ///
    /// Returns an error if the URL is invalid, or has a user or a query.
    pub fn new(runtime: impl Runtime + Net, url: &str) -> io::Result<Self> {
        let runtime = Arc::new(runtime);
        Self::http(Client::new(runtime.clone(), runtime), url)
    }

    /// Like [`new`](Self::new), with any client.
    ///
    /// # Errors
    ///
    /// Returns an error if the URL is invalid, or has a user or a query.
    pub fn http(client: Client, url: &str) -> io::Result<Self> {
        Self::parse(client, url, "http", 80)
    }

    /// Uses the objects below `url`, which begins with `https://`. The network of `client` must
    /// encrypt the connections.
    ///
    /// # Errors
    ///
    /// Returns an error if the URL is invalid, or has a user or a query.
    pub fn https(client: Client, url: &str) -> io::Result<Self> {
        Self::parse(client, url, "https", 443)
    }

    /// Sends a token with each request, as `Authorization: Bearer`.
    #[must_use]
    pub fn with_token(self, token: impl Into<String>) -> Self {
        Self { token: Some(token.into()), ..self }
    }

    fn parse(client: Client, url: &str, scheme: &str, default_port: u16) -> io::Result<Self> {
        // The URL may contain a password, so the error does not repeat it.
        let rule = format!("the URL of a witness must have the form {scheme}://HOST[:PORT][/PATH]");
        let invalid = || io::Error::new(io::ErrorKind::InvalidInput, rule.clone());
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let server = uri.authority().ok_or_else(invalid)?;

        let has_user = server.as_str().contains('@');
        let has_bad_port = server.port().is_none() && server.as_str() != server.host();
        if uri.scheme_str() != Some(scheme) || uri.query().is_some() || has_user || has_bad_port {
            return Err(invalid());
        }

        let address = format!("{}:{}", server.host(), server.port_u16().unwrap_or(default_port));
        Ok(Self { client, address, path: uri.path().trim_end_matches('/').to_owned(), token: None })
    }

    async fn send(&self, name: &str, head: Builder, body: Body) -> io::Result<Response<Bytes>> {
        check_name(name)?;
        let mut head = head.uri(format!("{}/{name}", self.path));
        if let Some(token) = &self.token {
            head = head.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = head.body(body).map_err(io::Error::other)?;
        self.client.send(&self.address, request, MAX_OBJECT_BYTES).await
    }

    fn unexpected(&self, status: StatusCode) -> io::Error {
        let advice = match (status, &self.token) {
            (StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED, Some(_)) => "; check the token",
            (StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED, None) => "; no token is set",
            (StatusCode::SERVICE_UNAVAILABLE, _) => "; see its log for the cause",
            _ => "",
        };
        io::Error::other(format!("{} has responded with {status}{advice}", self.address))
    }
}

#[async_trait]
impl Witness for HttpWitness {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        let request = Request::builder().header(CACHE_CONTROL, "no-cache");
        let response = self.send(name, request, Body::empty()).await?;

        let (head, content) = response.into_parts();
        let tag = head.headers.get(ETAG).and_then(|tag| tag.to_str().ok());
        match (head.status, tag) {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (StatusCode::OK, Some(tag)) => Ok(Some((content, tag.to_owned()))),
            (StatusCode::OK, None) => Err(io::Error::other("the response has no ETag")),
            (status, _) => Err(self.unexpected(status)),
        }
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        let request = Request::builder().method(Method::PUT);
        let request = match tag {
            Some(tag) => request.header(IF_MATCH, tag),
            None => request.header(IF_NONE_MATCH, "*"),
        };
        let response = self.send(name, request, content.into()).await?;

        match response.status() {
            // With 202, the content would not be durable yet.
            StatusCode::CREATED | StatusCode::NO_CONTENT | StatusCode::OK => Ok(true),
            StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED => Ok(false),
            StatusCode::NOT_FOUND if tag.is_some() => Ok(false),
            status => Err(self.unexpected(status)),
        }
    }
}

impl fmt::Debug for HttpWitness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpWitness").field("address", &self.address).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::sim::Sim;

    #[test]
    fn urls_are_checked() {
        let parse = |url| HttpWitness::new(Sim::new(1).process(1), url).ok();
        let parts = |url| parse(url).map(|one| format!("{} {}", one.address, one.path));
        assert_eq!(parts("http://c.example").unwrap(), "c.example:80 ");
        assert_eq!(parts("http://[::1]:4650/a/b/").unwrap(), "[::1]:4650 /a/b");
        for url in ["", "c:1", "https://c", "http://u:p@c", "http://c?x", "http://c:99999", "/a"] {
            assert!(parse(url).is_none(), "{url}");
        }
    }
}
