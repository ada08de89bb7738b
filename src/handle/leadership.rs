//! Leadership transfer, and tasks that run only on the leader.

use std::future::pending;
use std::pin::pin;

use futures::future::select;

use super::Raft;
use crate::common::id::NodeId;
use crate::driver::Call;
use crate::error::StopReason;
use crate::results::operations::TransferError;

impl Raft {
    /// Transfers leadership to the voter `to`. Returns when it leads.
    ///
    /// Every server accepts this request. Commands that arrive during the transfer wait for the new
    /// leader.
    ///
    /// # Errors
    ///
    /// See [`TransferError`].
    #[doc(alias("LeadershipTransfer", "LeadershipTransferToServer"))]
    #[doc(alias("RequestLeaderTransfer", "transfer_leader"))]
    pub async fn transfer_leadership(&self, to: NodeId) -> Result<(), TransferError> {
        let call = |responder, deadline| Call::Transfer { to, responder, deadline };
        self.call_leader(call, TransferError::retry, TransferError::Unknown).await
    }

    /// Runs `task` while this server leads the cluster. Returns when the node stops.
    ///
    /// [`spawn_while_leading`](Self::spawn_while_leading) does the same in a task of the node. With
    /// this method, `task` can borrow values.
    ///
    /// `task` starts each time this server becomes the leader and can serve requests. The future is
    /// dropped when leadership is lost. If it ends earlier, it starts again only after this server
    /// has become the leader again.
    ///
    /// Use it for work that one server does for the whole cluster, such as sending reports.
    /// **Two servers may run their tasks at the same time for a moment**, because an old leader
    /// needs up to two election timeouts to notice that it was replaced. Pass [`Leadership::term`]
    /// to external systems, and let them reject lower terms than the highest known one.
    ///
    /// ```no_run
    /// # async fn example(raft: kontiki::Raft) {
    /// raft.lead(|leadership| async move {
    ///     println!("this server leads in term {}", leadership.term);
    /// })
    /// .await;
    /// # }
    /// ```
    pub async fn lead<F: Future<Output = ()>>(
        &self,
        mut task: impl FnMut(Leadership) -> F,
    ) -> StopReason {
        let mut watch = self.watch();
        let mut state = self.node_state();
        loop {
            // Wait until this server leads and can serve requests.
            if let Some(reason) = state.stop_reason {
                return reason;
            }
            if !state.can_serve {
                state = watch.next_state().await;
                continue;
            }

            // Run the task until the leadership of this term is lost.
            let term = state.term;
            let leadership_lost = async {
                loop {
                    let new_state = watch.next_state().await;
                    if !new_state.can_serve || new_state.term != term {
                        return new_state;
                    }
                }
            };
            let work = async {
                task(Leadership { term }).await;
                // A task that has ended must not start again during the same leadership.
                pending().await
            };
            // `work` never completes, so this yields the state from `leadership_lost`. That future
            // is polled first, so the task never continues after the loss.
            (state, _) = select(pin!(leadership_lost), pin!(work)).await.factor_first();
        }
    }
}

/// The leadership of this server in one term. See [`Raft::lead`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Leadership {
    /// The term. It is higher than that of every earlier leader, so it can serve as a fencing
    /// token.
    pub term: u64,
}
