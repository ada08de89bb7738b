//! What a typed node needs to wait for changes of its state.

use std::sync::Arc;
use std::time::Instant;

use super::Raft;
use crate::error::{NoLeader, Removed, StopReason};
use crate::results::operations::{Freshness, ReadError};

/// The reason why a server applies no further commands.
#[derive(Clone, Debug)]
pub(crate) enum End {
    Removed(Removed),
    Stopped(StopReason),
}

impl End {
    pub(crate) fn into_error<E: From<Removed> + From<StopReason>>(self) -> E {
        match self {
            Self::Removed(removed) => removed.into(),
            Self::Stopped(reason) => reason.into(),
        }
    }
}

impl Raft {
    pub(crate) fn max_command_bytes(&self) -> usize {
        self.shared().max_command_bytes
    }

    /// Waits until this server applies no further commands, and returns the reason. Unlike a
    /// handle, the future does not keep the node running.
    pub(crate) fn end(&self) -> impl Future<Output = End> + Send + use<> {
        let shared = Arc::clone(self.shared());
        let mut watch = self.watch();
        async move {
            loop {
                if let Some(reason) = shared.stop_reason() {
                    return End::Stopped(reason);
                }
                if let Err(removed) = shared.check_member() {
                    return End::Removed(removed);
                }
                watch.next_state().await;
            }
        }
    }

    /// Like [`ensure_fresh`](Self::ensure_fresh), but retries until `deadline`, for example while
    /// there is no leader.
    pub(crate) async fn ensure_fresh_until(
        &self,
        freshness: Freshness,
        deadline: Instant,
    ) -> Result<u64, ReadError> {
        let mut watch = self.watch();
        loop {
            let error = match self.until(deadline, self.ensure_fresh(freshness)).await {
                Some(Ok(applied)) => return Ok(applied),
                Some(Err(error)) => error,
                None if self.node_state().leader.is_some() => ReadError::TimedOut,
                None => NoLeader::default().into(),
            };

            let may_succeed = matches!(
                error,
                ReadError::NoLeader(_) | ReadError::Overloaded { .. } | ReadError::TimedOut
            );
            if !may_succeed || !self.wait_for_change(&mut watch, deadline).await {
                return self.advise(Err(error));
            }
        }
    }
}
