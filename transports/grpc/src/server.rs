//! Receives the calls of other servers, and passes them to the transport as connections.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::mpsc;
use futures::stream::{self, BoxStream as Messages};
use futures::{Stream, StreamExt as _};
use kontiki::runtime::{BoxFuture, BoxStream, Listener, Runtime};
use tonic::body::Body;
use tonic::server::{NamedService, StreamingService};
use tonic::{Request, Response, Status, Streaming};
use tower_service::Service;

use crate::codec::{BytesValue, MAX_MESSAGE_BYTES, METHOD, SERVICE};
use crate::{Grpc, call, greeting};

/// The gRPC service that receives the calls of other servers. [`Grpc::service`] returns it.
///
/// To put an interceptor in front of only this service, wrap it in
/// [`InterceptedService`](tonic::service::interceptor::InterceptedService).
#[derive(Clone)]
pub struct GrpcService {
    /// `None` until a node starts.
    node: Arc<Mutex<Option<Node>>>,
}

/// The node that receives the calls.
struct Node {
    runtime: Arc<dyn Runtime>,
    max_silence: Duration,
    /// Is never cloned, because each clone may add a call to a full queue.
    calls: mpsc::Sender<(BoxStream, String)>,
}

impl GrpcService {
    pub(crate) fn new() -> Self {
        Self { node: Arc::default() }
    }

    /// Passes all calls from now on to the returned listener.
    pub(crate) fn listen(&self, runtime: Arc<dyn Runtime>, settings: Grpc) -> GrpcListener {
        let (sender, calls) = mpsc::channel(MAX_PENDING_CALLS);
        // The other server closes an idle call after half of this time.
        let max_silence = settings.config.idle_timeout.saturating_mul(2).min(LONGEST);
        *self.lock() = Some(Node { runtime, max_silence, calls: sender });
        GrpcListener { settings, calls }
    }

    /// Passes a call to the transport as a new connection. Returns the messages for the caller.
    fn accept(&self, request: Request<Streaming<Bytes>>) -> Result<Responses, Status> {
        let from = match request.remote_addr() {
            Some(address) => address.to_string(),
            None => "unknown".to_owned(),
        };

        let unavailable = || Status::unavailable("the node is not running, or is overloaded");
        let mut node = self.lock();
        let Node { runtime, max_silence, calls } = node.as_mut().ok_or_else(unavailable)?;

        let incoming = until_silent(request.into_inner(), Arc::clone(runtime), *max_silence);
        let (outgoing, responses) = call::queue();
        let connection = call::connection(incoming, outgoing);

        // The transport limits the number of open calls by ending them.
        calls.try_send((connection, from)).map_err(|_| unavailable())?;
        Ok(responses.map(Ok).boxed())
    }

    fn lock(&self) -> MutexGuard<'_, Option<Node>> {
        // The code under the lock does not panic halfway through a change, so the data stays valid.
        self.node.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for GrpcService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrpcService").finish_non_exhaustive()
    }
}

impl NamedService for GrpcService {
    const NAME: &'static str = SERVICE;
}

impl<B> Service<http::Request<B>> for GrpcService
where
    B: hyper::body::Body + Send + 'static,
    B::Error: Into<kontiki::BoxError> + Send,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        let connect = Connect(self.clone());
        Box::pin(async move {
            if request.uri().path() != METHOD {
                return Ok(Status::unimplemented("the service has no such method").into_http());
            }

            let mut server =
                tonic::server::Grpc::new(BytesValue).max_decoding_message_size(MAX_MESSAGE_BYTES);
            Ok(server.streaming(connect, request).await)
        })
    }
}

/// The only method of the service.
struct Connect(GrpcService);

type Responses = Messages<'static, Result<Bytes, Status>>;

impl StreamingService<Bytes> for Connect {
    type Response = Bytes;
    type ResponseStream = Responses;
    type Future = Ready<Result<Response<Responses>, Status>>;

    fn call(&mut self, request: Request<Streaming<Bytes>>) -> Self::Future {
        ready(self.0.accept(request).map(Response::new))
    }
}

/// Fails if no message arrives for at least `limit`. A tonic server has no keep-alive by default,
/// so the calls of servers that have lost their power would otherwise fill the connection limit.
fn until_silent(
    mut messages: Streaming<Bytes>,
    runtime: Arc<dyn Runtime>,
    limit: Duration,
) -> impl Stream<Item = Result<Bytes, Status>> + Unpin {
    let mut timer = runtime.timer(runtime.now() + limit);
    let mut has_received = false;
    stream::poll_fn(move |cx| {
        if let Poll::Ready(message) = messages.poll_next_unpin(cx) {
            // A flag is cheaper than resetting the timer for each message.
            has_received = true;
            return Poll::Ready(message);
        }

        loop {
            ready!(timer.as_mut().poll(cx));
            if !has_received {
                return Poll::Ready(Some(Err(Status::deadline_exceeded("the peer is silent"))));
            }
            has_received = false;
            timer.as_mut().reset(runtime.now() + limit);
        }
    })
}

pub(crate) struct GrpcListener {
    settings: Grpc,
    calls: mpsc::Receiver<(BoxStream, String)>,
}

#[async_trait]
impl Listener for GrpcListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        match self.calls.next().await {
            Some(call) => Ok(call),
            // Another node uses the same settings. This one receives nothing any more.
            None => std::future::pending().await,
        }
    }

    fn handshake(&self, stream: BoxStream) -> BoxFuture<'static, io::Result<BoxStream>> {
        Box::pin(greeting::send(self.settings.secret.is_some(), stream))
    }

    fn local_address(&self) -> io::Result<String> {
        Ok(self.settings.address.clone())
    }
}

/// The maximum number of new calls that wait for the transport.
const MAX_PENDING_CALLS: usize = 64;
/// Longer durations have the same effect, and could not be added to every time.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);
