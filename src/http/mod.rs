//! HTTP request handling.
//!
//! A [`Handler`] turns requests into responses and works with any HTTP server. Feature
//! `http-server` adds a [`Server`] for any runtime, and `http-client` a [`Client`]. Feature `tower`
//! adds an adapter to `tower_service::Service`.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::io::AsyncReadExt as _;

#[cfg(feature = "http-server")]
mod accept_batch;
#[cfg(feature = "http-server")]
mod body_budget;
#[cfg(feature = "http-client")]
mod client;
#[cfg(feature = "http-server")]
mod connections;
#[cfg(feature = "http-server")]
mod io_adapter;
pub(crate) mod outcome;
pub(crate) mod public_text;
#[cfg(feature = "http-server")]
mod refusal;
#[cfg(feature = "http-server")]
mod request_clock;
#[cfg(feature = "http-server")]
mod server;
#[cfg(feature = "http-server")]
mod server_config;
#[cfg(feature = "http-server")]
mod stall_timeout;
mod status;
#[cfg(feature = "tower")]
mod tower;
#[cfg(feature = "http-server")]
pub(crate) mod warnings;
#[cfg(feature = "http-client")]
mod witness_client;
mod witness_handler;

#[cfg(feature = "http-client")]
pub use self::client::Client;
pub use self::outcome::{OUTCOME_HEADER, error_response};
#[cfg(feature = "tower")]
pub use self::tower::Tower;
#[cfg(feature = "http-client")]
pub use self::witness_client::HttpWitness;
pub use self::witness_handler::WitnessHandler;
#[cfg(feature = "http-server")]
pub use self::{server::Server, server_config::ServerConfig};
use crate::runtime::ByteReader;

/// Handles HTTP requests.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Returns the response to a request. Errors are responses too.
    async fn handle(&self, request: http::Request<Body>) -> http::Response<Body>;
}

/// The address of the client, with the port. [`Server`] adds it to the extensions of each request.
/// With another server, add it yourself, so that handlers can attribute rejections to it.
#[derive(Clone, Debug, Eq, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users create it for other servers")]
pub struct ClientAddress(pub String);

/// The body of a request or response.
#[non_exhaustive]
pub enum Body {
    /// A complete body.
    Full(Bytes),
    /// A stream of unknown length.
    Stream(ByteReader),
}

impl Body {
    /// Creates an empty body.
    #[must_use]
    pub fn empty() -> Self {
        Self::Full(Bytes::new())
    }

    /// Reads the whole body, which may have at most `max_bytes`.
    ///
    /// # Errors
    ///
    /// See [`BodyError`].
    pub async fn collect(self, max_bytes: usize) -> Result<Bytes, BodyError> {
        let too_large = BodyError::TooLarge { max_bytes };
        match self {
            Self::Full(bytes) if bytes.len() > max_bytes => Err(too_large),
            Self::Full(bytes) => Ok(bytes),
            Self::Stream(stream) => {
                // One further byte shows whether the body is too large.
                let limited = stream.take((max_bytes as u64).saturating_add(1));
                let mut bytes = Vec::new();
                // `read_to_end` clears its buffer byte by byte, which is slow in a debug build.
                futures::io::copy(limited, &mut bytes).await?;
                if bytes.len() > max_bytes { Err(too_large) } else { Ok(bytes.into()) }
            }
        }
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full(bytes) => write!(f, "Full({} bytes)", bytes.len()),
            Self::Stream(_) => f.write_str("Stream"),
        }
    }
}

impl Default for Body {
    fn default() -> Self {
        Self::empty()
    }
}

impl From<Bytes> for Body {
    fn from(bytes: Bytes) -> Self {
        Self::Full(bytes)
    }
}

impl From<Vec<u8>> for Body {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Full(bytes.into())
    }
}

impl From<String> for Body {
    fn from(text: String) -> Self {
        Self::Full(text.into())
    }
}

impl From<&'static str> for Body {
    fn from(text: &'static str) -> Self {
        Self::Full(text.into())
    }
}

/// The reason why a body could not be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BodyError {
    /// The connection failed or timed out.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The body exceeds the limit.
    #[error("the body is longer than the limit of {max_bytes} bytes")]
    TooLarge {
        /// The limit.
        max_bytes: usize,
    },
}

impl http_body::Body for Body {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<http_body::Frame<Bytes>>>> {
        let frame = |bytes| Poll::Ready(Some(Ok(http_body::Frame::data(bytes))));
        match &mut *self {
            Self::Full(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Full(bytes) => frame(std::mem::take(bytes)),
            Self::Stream(stream) => {
                let mut chunk = BytesMut::zeroed(CHUNK_BYTES);
                match ready!(stream.as_mut().poll_read(cx, &mut chunk))? {
                    0 => Poll::Ready(None),
                    read => frame(chunk.split_to(read).freeze()),
                }
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::Full(bytes) if bytes.is_empty())
    }

    fn size_hint(&self) -> http_body::SizeHint {
        match self {
            Self::Full(bytes) => http_body::SizeHint::with_exact(bytes.len() as u64),
            Self::Stream(_) => http_body::SizeHint::default(),
        }
    }
}

/// Converts a body of another type to a stream.
#[cfg(any(feature = "http-server", feature = "tower"))]
pub(crate) fn from_http_body<B>(body: B) -> Body
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<crate::BoxError>,
{
    use futures::TryStreamExt as _;
    if body.is_end_stream() {
        return Body::empty();
    }

    let mut body = Box::pin(body);
    // Keeps the kind of I/O errors.
    let failed = |error: B::Error| match error.into().downcast::<io::Error>() {
        Ok(error) => *error,
        Err(error) => io::Error::other(error),
    };
    let frames = futures::stream::poll_fn(move |cx| body.as_mut().poll_frame(cx).map_err(failed));
    let chunks = frames.try_filter_map(async |frame| Ok(frame.into_data().ok()));
    Body::Stream(Box::pin(Box::pin(chunks).into_async_read()))
}

const CHUNK_BYTES: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use futures::executor::block_on;

    use super::Body;

    #[test]
    fn stream_can_be_collected_without_a_limit() {
        let body = Body::Stream(Box::pin(&b"content"[..]));
        assert_eq!(block_on(body.collect(usize::MAX)).unwrap(), "content");
    }
}
