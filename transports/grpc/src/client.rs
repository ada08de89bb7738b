//! Opens a call for each connection of the transport.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::channel::oneshot;
use futures::future::{Shared, select};
use futures::{FutureExt as _, StreamExt as _};
use http::uri::PathAndQuery;
use kontiki::Chain;
use kontiki::runtime::{BoxFuture, BoxStream, Listener, Net, Runtime};
use tonic::Request;
use tonic::transport::Endpoint;

use crate::codec::{BytesValue, MAX_MESSAGE_BYTES, METHOD};
use crate::socket::Connected;
use crate::{Grpc, call, greeting};

/// Sockets whose connections are gRPC calls over the sockets of the runtime.
#[derive(Debug)]
pub(crate) struct GrpcNet {
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) net: Arc<dyn Net>,
    pub(crate) settings: Grpc,
}

impl GrpcNet {
    pub(crate) fn endpoint(&self, address: &str) -> io::Result<Endpoint> {
        (self.settings.endpoint)(address).map_err(|error| connect_failure(&error))
    }
}

#[async_trait]
impl Net for GrpcNet {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        let socket = self.net.dial(address).await?;
        self.call(address, socket).await
    }

    async fn listen(&self, _: &str) -> io::Result<Box<dyn Listener>> {
        let listener =
            self.settings.service.listen(Arc::clone(&self.runtime), self.settings.clone());
        Ok(Box::new(listener))
    }

    async fn lookup(&self, address: &str) -> io::Result<Vec<String>> {
        self.net.lookup(address).await
    }

    async fn connect(&self, address: &str) -> io::Result<BoxStream> {
        self.net.connect(address).await
    }

    async fn handshake(&self, address: &str, socket: BoxStream) -> io::Result<BoxStream> {
        let socket = self.net.handshake(address, socket).await?;
        self.call(address, socket).await
    }

    fn needs_host_and_port(&self) -> bool {
        self.net.needs_host_and_port()
    }
}

impl GrpcNet {
    /// Starts a bidirectional gRPC call on a new socket, and returns it as a byte stream.
    async fn call(&self, address: &str, socket: BoxStream) -> io::Result<BoxStream> {
        socket.set_max_unacknowledged(self.settings.config.stall_timeout);

        // Open an HTTP/2 channel on the socket. Its tasks end soon after `in_use` is dropped.
        let (in_use, dropped) = oneshot::channel();
        let tasks = Tasks { runtime: Arc::clone(&self.runtime), dropped: dropped.shared() };
        let endpoint = self.endpoint(address)?.executor(tasks);
        let channel = endpoint.connect_with_connector(Connected::new(socket)).await;
        let channel = channel.map_err(|error| connect_failure(&error))?;
        let mut client =
            tonic::client::Grpc::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        client.ready().await.map_err(|error| connect_failure(&error))?;

        // Start the bidirectional call.
        let request = (self.settings.interceptor)(Request::new(())).map_err(call::failure)?;
        let (outgoing, messages) = call::queue();
        let path = PathAndQuery::from_static(METHOD);
        let response = client.streaming(request.map(|()| messages), path, BytesValue).await;
        let incoming = response.map_err(call::failure)?.into_inner().map(move |message| {
            // Capture both values, so that the channel and its tasks live as long as this stream.
            let _ = (&client, &in_use);
            message
        });

        let connection = call::connection(incoming, outgoing);
        greeting::receive(self.settings.secret.is_some(), connection).await
    }
}

/// Runs the tasks of one channel on the runtime of the node.
///
/// They end soon after the connection was dropped. By themselves, they would keep the socket open
/// for as long as the peer does not read the rest of the data.
struct Tasks {
    runtime: Arc<dyn Runtime>,
    dropped: Shared<oneshot::Receiver<()>>,
}

impl hyper::rt::Executor<BoxFuture<'static>> for Tasks {
    fn execute(&self, task: BoxFuture<'static>) {
        let runtime = Arc::clone(&self.runtime);
        let dropped = self.dropped.clone();
        let end = dropped.then(move |_| runtime.timer(runtime.now() + LINGER));
        self.runtime.spawn(Box::pin(select(task, end).map(drop)));
    }
}

/// Converts an error of a channel. The transport warns of `InvalidInput`, which a retry cannot fix,
/// for example an invalid certificate.
fn connect_failure(error: &(dyn Error + 'static)) -> io::Error {
    let causes = successors(Some(error), |&cause| cause.source());
    let kind = match causes.filter_map(|cause| cause.downcast_ref::<io::Error>()).next() {
        Some(cause) if cause.kind() != io::ErrorKind::InvalidData => cause.kind(),
        _ => io::ErrorKind::InvalidInput,
    };
    io::Error::new(kind, Chain(error).to_string())
}

/// The time for which a dropped connection may send the rest of its data.
const LINGER: Duration = Duration::from_secs(1);
