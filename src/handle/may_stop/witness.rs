//! Checks that the server of a pair that remains after a stop can use the witness.

use crate::common::id::NodeId;
use crate::core::witness::ObjectId;
use crate::driver::{Call, FeatureCall, PeerTestState, Responder, WitnessStore};
use crate::handle::Raft;
use crate::membership::{Member, Membership, WitnessStatus};
use crate::results::may_stop::MayStopError;

impl Raft {
    /// Checks that, after `stopping_server` stops, the other of two voters can form a quorum with
    /// the witness. The witness is a tiebreaker that consists of `object` in a shared store.
    pub(super) async fn check_witness(
        &self,
        stopping_server: NodeId,
        members: &Membership,
        object: ObjectId,
        term: u64,
    ) -> Result<(), MayStopError> {
        let stopping_voter = members.voters().find(|voter| voter.id == stopping_server);
        let remaining_voter = members.voters().find(|voter| voter.id != stopping_server);
        let local_state = self.node_state();
        let this_server_stops = stopping_server == self.id();

        if !members.is_voter(local_state.id) {
            let reason = "a learner cannot test that, so send the request to a voter".to_owned();
            return Err(unusable(remaining_voter, reason));
        }
        if !this_server_stops
            && local_state.can_serve
            && local_state.witness == Some(WitnessStatus::Alone)
        {
            // This leader already commits without the other server.
            return Ok(());
        }

        // The witness must be ready for a failover.
        self.check_witness_status()?;

        // Test the store from this server, and from the other one if that one remains.
        let store = self.witness_store()?;
        let local_voter = if this_server_stops { stopping_voter } else { remaining_voter };
        store.verify(object, term).await.map_err(|reason| unusable(local_voter, reason))?;
        if this_server_stops {
            self.test_other_server().await.map_err(|reason| unusable(remaining_voter, reason))?;
        }

        // The leader may have begun to commit alone during the tests.
        self.check_witness_status()
    }

    fn witness_store(&self) -> Result<WitnessStore, MayStopError> {
        let Some(witness) = self.shared().with_config(|config| config.witness.clone()) else {
            return Err(MayStopError::WitnessNotReady(WitnessStatus::NotConfigured));
        };
        let runtime = self.handle.runtime.clone();
        Ok(WitnessStore { witness, runtime, timeout: self.election_timeout() })
    }

    fn check_witness_status(&self) -> Result<(), MayStopError> {
        match self.node_state().witness.unwrap_or(WitnessStatus::NotReady) {
            WitnessStatus::Ready => Ok(()),
            status => Err(MayStopError::WitnessNotReady(status)),
        }
    }

    /// Lets the other voter test its access to the witness's store, and polls for the result. That
    /// server needs the store after this one stops, and its route, mount or credentials may have
    /// failed while those of this server work.
    async fn test_other_server(&self) -> Result<(), String> {
        let began = self.runtime().now();
        let election_timeout = self.election_timeout();

        // The first call starts the test and returns its id, which the later calls repeat.
        let mut test_id = None;
        loop {
            let (responder, response) = Responder::local();
            // If the node rejects the call, the responder is dropped.
            let _ =
                self.shared().calls.push(Call::Feature(FeatureCall::TestPeer(test_id, responder)));
            let (id, state) = response.await.map_err(|_| "this server cannot request a test")?;

            if let PeerTestState::Done(result) = state {
                return result;
            }

            let waited = self.runtime().now().saturating_duration_since(began);
            if waited >= PEER_TEST_TIMEOUTS * election_timeout {
                return Err(format!("its test has not ended within {waited:.0?}"));
            }

            test_id = Some(id);
            self.pause_for_heartbeat().await;
        }
    }
}

/// Returns the error for a voter that cannot use the witness.
fn unusable(voter: Option<&Member>, reason: String) -> MayStopError {
    let server = voter.map(Member::label).unwrap_or_default();
    MayStopError::WitnessUnusable { server, reason }
}

/// The election timeouts for which the check waits for the test of the other server. That test ends
/// after five.
const PEER_TEST_TIMEOUTS: u32 = 6;
