//! A connection on the side of the client. Each write becomes a request.

use std::fmt;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Buf as _, Bytes, BytesMut};
use futures::FutureExt as _;
use futures::future::RemoteHandle;
use futures::io::{AsyncRead, AsyncWrite};
use http::{Method, StatusCode};
use kontiki::http::{Body, Client};
use kontiki::runtime::{BoxStream, Listener, Net, Runtime, Stream};

use crate::Http;
use crate::protocol::{Id, MAX_DATA_BYTES, Part, SessionKey, random_id};
use crate::session::MAX_OUTPUT;

/// Connections that consist of HTTP requests.
pub(crate) struct HttpNet {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) net: Arc<dyn Net>,
    pub(crate) settings: Http,
}

impl HttpNet {
    /// Opens a session with the server at `address`: a byte stream that is tunneled through a
    /// series of POST requests. The first request uses the socket `stream`.
    async fn open(&self, address: &str, stream: BoxStream) -> io::Result<BoxStream> {
        let nonce = random_id(&*self.runtime);

        // Each session has its own connection, so that a slow one does not delay others. If the
        // connection is closed while it is idle, the next request opens another one.
        let client = Client::new(Arc::clone(&self.runtime), Arc::clone(&self.net));
        client.add_connection(address, stream).await?;
        let server = Server {
            client: Arc::new(client),
            address: address.into(),
            path: self.settings.path.as_str().into(),
        };

        // The request proves that this client knows the secret, and the response proves it for the
        // server. Both then derive the key of the session from the secret.
        let open_request = self.settings.secret.open(nonce);
        let response = server.post(open_request).await?;
        let id = self.settings.secret.check_opened(nonce, response)?;
        let key = self.settings.secret.session_key(nonce, id);

        let runtime = Arc::clone(&self.runtime);
        Ok(Box::new(ClientStream {
            session: Session { server, id, key },
            runtime,
            // The number of the last request. The first one with data gets 1.
            number: 0,
            pending: None,
            received: Bytes::new(),
            received_all: false,
            sent_all: false,
            is_broken: false,
            waiting: None,
        }))
    }
}

impl fmt::Debug for HttpNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpNet").field("net", &self.net).finish_non_exhaustive()
    }
}

#[async_trait]
impl Net for HttpNet {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        let stream = self.net.dial(address).await?;
        self.open(address, stream).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(self.settings.sessions.listen(Arc::clone(&self.runtime), address.to_owned())))
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        self.net.lookup(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        self.net.connect(address).await
    }

    async fn handshake(&self, address: &str, stream: BoxStream) -> io::Result<BoxStream> {
        let stream = self.net.handshake(address, stream).await?;
        self.open(address, stream).await
    }

    /// The secret authenticates the peers, but only HTTPS keeps others from reading along.
    fn authenticates_peers(&self) -> bool {
        self.settings.https.is_some()
    }

    fn needs_host_and_port(&self) -> bool {
        self.net.needs_host_and_port()
    }
}

/// The handler of another server.
#[derive(Clone)]
struct Server {
    client: Arc<Client>,
    address: Arc<str>,
    path: Arc<str>,
}

impl Server {
    async fn post(&self, body: Bytes) -> io::Result<Bytes> {
        let request = http::Request::builder()
            .method(Method::POST)
            .uri(&*self.path)
            .header("content-type", "application/octet-stream")
            // Lets `kontiki::http::Server` use its reserved connections, whatever the path is.
            .header("x-kontiki-peer", "1")
            .body(Body::from(body))
            .map_err(io::Error::other)?;

        let response = self.client.send(&self.address, request, MAX_RESPONSE_BYTES).await?;
        match response.status() {
            StatusCode::OK => Ok(response.into_body()),
            status => {
                let reason = String::from_utf8_lossy(response.body());
                Err(io::Error::other(format!("the server responded {status}: {reason}")))
            }
        }
    }
}

#[derive(Clone)]
struct Session {
    server: Server,
    id: Id,
    key: SessionKey,
}

impl Session {
    async fn exchange(self, part: Part) -> io::Result<Part> {
        let response = self.server.post(self.key.request(self.id, &part)).await?;
        self.key.check_response(part.number, response)
    }
}

struct ClientStream {
    session: Session,
    runtime: Arc<dyn Runtime>,
    /// The number of the last request.
    number: u64,
    /// The current request. The next one begins after its response.
    pending: Option<RemoteHandle<io::Result<Part>>>,
    received: Bytes,
    received_all: bool,
    sent_all: bool,
    /// A request has failed, so some data is lost.
    is_broken: bool,
    /// The task that polled last. Another half of the connection may use another task.
    waiting: Option<Waker>,
}

impl ClientStream {
    /// Waits for the response to the current request, if there is one.
    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(pending) = &mut self.pending else { return Poll::Ready(Ok(())) };
        let Poll::Ready(response) = pending.poll_unpin(cx) else {
            self.wait(cx);
            return Poll::Pending;
        };

        self.pending = None;
        self.wake_waiting();

        let part = match response {
            Ok(part) => part,
            Err(error) => {
                self.is_broken = true;
                return Poll::Ready(Err(error));
            }
        };
        self.received_all |= part.is_last;
        if !part.data.is_empty() {
            self.received = [&self.received[..], &part.data].concat().into();
        }
        Poll::Ready(Ok(()))
    }

    /// Begins a request. Its task ends early if this connection is dropped.
    fn begin(&mut self, part: Part) {
        self.number = part.number;
        self.sent_all |= part.is_last;

        let (task, response) = self.session.clone().exchange(part).remote_handle();
        self.runtime.spawn(Box::pin(task));
        self.pending = Some(response);

        // A reader waits for the response.
        self.wake_waiting();
    }

    /// Wakes this task when another one has received a response, or has begun a request.
    fn wait(&mut self, cx: &Context<'_>) {
        let previous = self.waiting.replace(cx.waker().clone());
        if let Some(previous) = previous
            && !previous.will_wake(cx.waker())
        {
            previous.wake();
        }
    }

    fn wake_waiting(&mut self) {
        if let Some(waiting) = self.waiting.take() {
            waiting.wake();
        }
    }

    /// Returns the content of the request that ends the data of the client.
    fn closing_part(&self) -> Part {
        Part { number: self.number + 1, is_last: true, data: Bytes::new() }
    }
}

impl Drop for ClientStream {
    fn drop(&mut self) {
        if self.sent_all || self.received_all {
            return;
        }

        // Close the session, so that the server does not keep it until it expires.
        let part = self.closing_part();
        let closing = self.session.clone().exchange(part);
        let limit = self.runtime.timer(self.runtime.now() + CLOSE_TIMEOUT);
        self.runtime.spawn(Box::pin(async move {
            // If the request fails, the session expires.
            drop(futures::future::select(Box::pin(closing), limit).await);
        }));
    }
}

impl Stream for ClientStream {}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        while self.received.is_empty() {
            if self.is_broken {
                return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
            }
            if self.received_all {
                return Poll::Ready(Ok(0));
            }
            if self.pending.is_none() {
                self.wait(cx);
                return Poll::Pending;
            }
            ready!(self.poll_response(cx))?;
        }

        let len = self.received.len().min(into.len());
        self.received.copy_to_slice(&mut into[..len]);
        Poll::Ready(Ok(len))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.sent_all || self.is_broken {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        ready!(self.poll_response(cx))?;

        let mut data = BytesMut::new();
        for part in parts {
            let len = part.len().min(MAX_DATA_BYTES - data.len());
            data.extend_from_slice(&part[..len]);
        }

        let len = data.len();
        if len > 0 {
            let part = Part { number: self.number + 1, is_last: false, data: data.freeze() };
            self.begin(part);
        }
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Each write has begun a request.
        Poll::Ready(Ok(()))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.sent_all && !self.is_broken {
            ready!(self.poll_response(cx))?;
            let part = self.closing_part();
            self.begin(part);
        }
        Poll::Ready(Ok(()))
    }
}

const MAX_RESPONSE_BYTES: usize = MAX_OUTPUT + 1_024;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
