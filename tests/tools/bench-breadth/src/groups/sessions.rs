//! The group `sessions`: commands with explicit client sessions.

use std::sync::Arc;

use futures::future::try_join_all;
use kontiki::{BoxError, CommandId, Node, ProposeError, SessionId};

use crate::closed_loop::ClosedLoop;
use crate::cluster::StoreCluster;
use crate::store::{self, Store};
use crate::timed;

pub(super) async fn run() -> Result<(), BoxError> {
    // Each count is a multiple of the 64 clients, so that no two clients share a session.
    for count in [64, 9_600] {
        let cluster = StoreCluster::start().await?;
        let leader = cluster.leader()?;

        let registrations = try_join_all((0..count).map(|_| leader.raft().register_session()));
        let sessions = timed::once(&format!("register {count} sessions"), registrations).await?;

        let row = ClosedLoop::new(format!("propose_once, {count} sessions, 64 clients"), 64);
        row.run((leader, Arc::from(sessions)), propose_in_next_session).await;

        cluster.stop().await?;
    }
    Ok(())
}

/// Proposes a command. The operations use the sessions in turn.
async fn propose_in_next_session(
    (node, sessions): (Node<Store>, Arc<[SessionId]>),
    number: u64,
) -> Result<(), ProposeError> {
    let count = sessions.len() as u64;
    let session = sessions[(number % count) as usize];
    let id = CommandId { session, number: number / count + 1 };
    node.propose_once(id, &store::small_write(number)).await
}
