//! Runs a tonic server beside a node, and stops both in the right order.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use kontiki::runtime::BoxFuture;
use kontiki::{BoxError, Error, Raft};

/// Runs a tonic server until `signal` completes or the node fails, and then shuts down both.
///
/// `serve` receives the future to pass to `serve_with_shutdown`. First the node
/// [drains](Raft::run_until) and stops: pending commands complete, and new ones are not applied.
/// The server runs until then, because both need it to receive messages. Then the handlers have
/// five seconds to respond. Without this limit, tonic would also wait for the connection of a
/// server that has lost its power.
///
/// tonic does not tell which handlers run, so a handler's second command counts as a new one. Use
/// one command or [`Raft::propose_many`] for each call, or let `signal` wait for such handlers.
///
/// With a `Host`, pass `host.raft()`, and `host.clone().run_until(signal)` as the signal.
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
        // If the node has failed, `shutdown` below returns the reason.
        let _ = raft.clone().run_until(signal).await;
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
