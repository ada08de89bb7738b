//! Ends a step of an example early on Ctrl-C or SIGTERM.

use std::pin::pin;

use futures::future::{Either, select};
use kontiki::ShutdownSignal;

/// Runs `work`. Returns `None` if the signal arrives before its end.
pub async fn until<T>(signal: &mut ShutdownSignal, work: impl Future<Output = T>) -> Option<T> {
    match select(signal, pin!(work)).await {
        Either::Left(_) => None,
        Either::Right((output, _)) => Some(output),
    }
}
