//! An HTTP/1.1 client over any [`Runtime`] and [`Net`].

use std::collections::BTreeMap;
use std::fmt;
use std::future::ready;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::header::{HOST, HeaderValue};
use hyper::client::conn::http1::{SendRequest, handshake};

use super::io_adapter::HyperIo;
use super::stall_timeout::StallTimeout;
use super::{Body, BodyError, from_http_body};
use crate::common::lock::lock;
use crate::runtime::{BoxStream, Connector, Net, Runtime};

/// Sends HTTP requests, and keeps idle connections open for later ones.
///
/// ```no_run
/// # async fn example() -> std::io::Result<()> {
/// use std::sync::Arc;
///
/// use kontiki::http::{Body, Client};
/// use kontiki::runtime::Smol;
///
/// let client = Client::new(Arc::new(Smol::new()), Arc::new(Smol::new()));
/// let request = http::Request::new(Body::empty());
/// let response = client.send("db-1:8080", request, 1 << 20).await?;
/// # Ok(())
/// # }
/// ```
pub struct Client {
    runtime: Arc<dyn Runtime>,
    connector: Connector,
    idle: Mutex<BTreeMap<String, Vec<SendRequest<Body>>>>,
}

impl Client {
    /// Creates a client without connections.
    pub fn new(runtime: Arc<dyn Runtime>, net: Arc<dyn Net>) -> Self {
        let connector = Connector::new(Arc::clone(&runtime), net).limit_fallback(MAX_ADDRESS_AGE);
        Self { runtime, connector, idle: Mutex::default() }
    }

    /// Sends a request to the server at `address`, and returns the response with its whole body.
    /// The caller limits the time by dropping the future, which closes the connection. If
    /// `address` is a name with several addresses, [`Connector`] describes which one is used. If
    /// lookups fail, the last known addresses serve for five minutes.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection fails, or if the body of the response has more than
    /// `max_bytes`. The server may have handled the request.
    pub async fn send(
        &self,
        address: &str,
        request: http::Request<Body>,
        max_bytes: usize,
    ) -> io::Result<http::Response<Bytes>> {
        let (sender, response) = self.exchange(address, request).await?;
        let (head, body) = response.into_parts();
        let body = body.collect(max_bytes).await.map_err(|error| match error {
            BodyError::Io(error) => error,
            BodyError::TooLarge { .. } => io::Error::other(error),
        })?;
        self.keep(address, sender);
        Ok(http::Response::from_parts(head, body))
    }

    /// Adds an open connection to the server at `address`, which the next request uses.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection has failed.
    pub async fn add_connection(&self, address: &str, stream: BoxStream) -> io::Result<()> {
        let sender = self.begin(stream).await?;
        self.keep(address, sender);
        Ok(())
    }

    /// Sends a request to the server at `address`, and returns the response with its body as a
    /// stream. The connection is closed afterwards.
    ///
    /// # Errors
    ///
    /// Returns an error if the connection fails. The server may have handled the request.
    pub async fn open(
        &self,
        address: &str,
        request: http::Request<Body>,
    ) -> io::Result<http::Response<Body>> {
        let (_sender, response) = self.exchange(address, request).await?;
        Ok(response)
    }

    /// Sends a request, and returns its connection together with the response.
    async fn exchange(
        &self,
        address: &str,
        mut request: http::Request<Body>,
    ) -> io::Result<(SendRequest<Body>, http::Response<Body>)> {
        let mut sender = self.connect(address).await?;
        let host = HeaderValue::try_from(address).map_err(io::Error::other)?;
        request.headers_mut().entry(HOST).or_insert(host);

        let result = sender.send_request(request).await;
        match result {
            Ok(response) => Ok((sender, response.map(from_http_body))),
            Err(error) => {
                // The server has probably closed the other idle connections, too.
                lock(&self.idle).remove(address);
                Err(io::Error::other(error))
            }
        }
    }

    /// Returns an idle connection, or opens one.
    async fn connect(&self, address: &str) -> io::Result<SendRequest<Body>> {
        loop {
            let idle = lock(&self.idle).get_mut(address).and_then(Vec::pop);
            let Some(mut sender) = idle else { break };
            // The server may have closed the connection while it was idle.
            if sender.ready().await.is_ok() {
                return Ok(sender);
            }
        }

        let stream =
            self.connector.connect(address, CONNECT_TIMEOUT, |stream| ready(Ok(stream))).await?;
        self.begin(stream).await
    }

    /// Adds a connection to the idle pool if there is room, and removes closed connections.
    fn keep(&self, address: &str, sender: SendRequest<Body>) {
        let mut idle = lock(&self.idle);
        idle.retain(|_, senders| {
            senders.retain(|sender| !sender.is_closed());
            !senders.is_empty()
        });

        let same_address = idle.entry(address.to_owned()).or_default();
        if same_address.len() < MAX_IDLE_PER_ADDRESS {
            same_address.push(sender);
        }
    }

    /// Starts HTTP/1.1 on a stream, and spawns the task that drives the connection.
    async fn begin(&self, stream: BoxStream) -> io::Result<SendRequest<Body>> {
        let timeout = StallTimeout::new(Arc::clone(&self.runtime), STALL_TIMEOUT);
        let connected = handshake(HyperIo::client(stream, timeout)).await;
        let (sender, connection) = connected.map_err(io::Error::other)?;

        self.runtime.spawn(Box::pin(async move {
            // The caller of `send` receives the error.
            let _ = connection.await;
        }));
        Ok(sender)
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("connector", &self.connector).finish_non_exhaustive()
    }
}

const MAX_IDLE_PER_ADDRESS: usize = 4;
/// The limit for each attempt to connect, and for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which the server may stop reading a request.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A request may carry a token, which must not reach the next owner of a deleted name's address.
const MAX_ADDRESS_AGE: Duration = Duration::from_secs(300);
