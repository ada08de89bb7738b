//! Comparisons of the states of the servers.

use super::server::{TestServer, append};
use crate::common::id::{NodeId, RaftId};
use crate::driver::InternalEntry;
use crate::storage::EntryKind;

/// Otherwise, a correct server would stop after a command has changed the state.
#[test]
fn states_at_different_positions_are_not_compared() {
    let server = TestServer::new(|_| {});
    server.become_follower(&[]);
    let report = |n: u64, at, digest| {
        let server = NodeId::from(n).raft_id();
        let entry = InternalEntry::ReportState { server: RaftId(server), at, digest: [digest; 32] };
        (EntryKind::System, entry.encode())
    };
    let status = server.raft.status();
    let reports = vec![report(2, 5, 0), report(3, 5, 0), report(1, 9, 1)];
    append(&server, status.term, status.last, reports);
    server.ticks(1);
    let status = server.raft.status();
    assert_eq!((status.stop_reason, status.counters.state_comparisons), (None, 1));
}
