//! Checks that the server of a pair that remains after a stop can use the witness.

use crate::common::id::NodeId;
use crate::core::witness::ObjectId;
use crate::driver::{Call, PeerTestState, Responder, WitnessStore};
use crate::handle::Raft;
use crate::membership::{Member, Membership, WitnessStatus};
use crate::results::may_stop::MayStopError;

impl Raft {
    pub(super) async fn check_witness(
        &self,
        server: NodeId,
        members: &Membership,
        object: ObjectId,
        term: u64,
    ) -> Result<(), MayStopError> {
        let unusable = |is_stopped: bool, reason| {
            let server = members.voters().find(|one| (one.id == server) == is_stopped);
            let server = server.map(Member::label).unwrap_or_default().to_owned();
            MayStopError::WitnessUnusable { server, reason }
        };
        let (node, is_own) = (self.node_state(), server == self.id());
        if !members.is_voter(node.id) {
            return Err(unusable(false, "a learner cannot test that, so ask a voter".to_owned()));
        }
        if !is_own && node.can_serve && node.witness == Some(WitnessStatus::Alone) {
            // This leader already commits without the other server.
            return Ok(());
        }
        self.check_witness_status()?;
        let witness = self.shared().with_config(|config| config.witness.clone());
        let witness = witness.ok_or(MayStopError::WitnessNotReady(WitnessStatus::NotConfigured))?;
        let (runtime, timeout) = (self.handle.runtime.clone(), self.election_timeout());
        let store = WitnessStore { witness, runtime, timeout };
        store.verify(object, term).await.map_err(|reason| unusable(is_own, reason))?;
        if is_own {
            self.test_other_server().await.map_err(|reason| unusable(false, reason))?;
        }
        // The leader may have made the record solo in the meantime.
        self.check_witness_status()
    }

    fn check_witness_status(&self) -> Result<(), MayStopError> {
        match self.node_state().witness.unwrap_or(WitnessStatus::NotReady) {
            WitnessStatus::Ready => Ok(()),
            status => Err(MayStopError::WitnessNotReady(status)),
        }
    }

    /// Lets the other server test the store. Its route, mount or credentials may have failed while
    /// those of this server work, and it is the one that must write the record after the stop.
    async fn test_other_server(&self) -> Result<(), String> {
        let (began, timeout) = (self.runtime().now(), self.election_timeout());
        let mut since = None;
        loop {
            let (responder, response) = Responder::local();
            // If the node rejects the call, the responder is dropped.
            let _ = self.shared().calls.push(Call::TestPeer(since, responder));
            let (first, state) = response.await.map_err(|_| "this server cannot request a test")?;
            let waited = self.runtime().now().saturating_duration_since(began);
            match state {
                PeerTestState::Done(result) => return result,
                // It has just responded to the leader, so its release ignores the request.
                PeerTestState::Ignored if waited >= timeout => return Ok(()),
                _ if waited >= PEER_TEST_TIMEOUTS * timeout => {
                    return Err(format!("its test has not ended within {waited:.0?}"));
                }
                _ => since = Some(first),
            }
            self.pause_for_heartbeat().await;
        }
    }
}

/// The election timeouts for which the check waits for the test of the other server. That test ends
/// after five.
const PEER_TEST_TIMEOUTS: u32 = 6;
