//! Runs a tonic server beside a node, and stops both in the right order.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use kontiki::runtime::BoxFuture;
use kontiki::{BoxError, Error, Raft};

/// Runs a tonic server until `signal` completes or the node fails, and then shuts down both.
///
/// `serve` receives the future to pass to `serve_with_shutdown`. The node stops first, because a
/// leader needs the server to transfer its leadership, and tonic would wait forever for the calls
/// of the other servers. Then pending calls have five seconds to complete. Without this limit,
/// tonic would also wait for the connection of a server that has lost its power.
///
/// With a `Host`, pass `host.raft()`, and let `signal` end with the shutdown of the
/// host, which also stops its groups.
///
/// # Errors
///
/// Returns the error of the server, for example if its port is in use, or the reason why the node
/// has failed. The node has stopped in either case.
pub async fn serve_until<F>(
    raft: &Raft,
    signal: impl Future,
    serve: impl FnOnce(BoxFuture<'static, ()>) -> F,
) -> Result<(), Error>
where
    F: Future<Output = Result<(), tonic::transport::Error>>,
{
    let node = raft.clone();
    let server = serve(Box::pin(async move { drop(node.stopped().await) }));
    let stop = async {
        select(pin!(signal), pin!(raft.stopped())).await;
        // The call below returns the result.
        let _ = raft.clone().shutdown().await;
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    let served = match select(pin!(server), pin!(stop)).await {
        Either::Left((served, _)) => served,
        Either::Right(_) => Ok(()),
    };
    raft.clone().shutdown().await?;
    Ok(served.map_err(BoxError::from)?)
}

const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
