//! The states of a server on its way into a cluster.

use std::collections::BTreeSet;
use std::time::Instant;

use super::only_voter::OnlyVoter;
use super::permit::Permit;
use crate::common::id::{ClusterId, LogId};
use crate::config::Config;
use crate::driver::context::NodeContext;
use crate::driver::responder::{BootstrapResult, JoinResult, Responder};
use crate::membership::{Cluster, Decision, Formation, FormationProblem, Introduction};
use crate::results::operations::JoinError;
use crate::storage::SnapshotMeta;
use crate::transport::{Rejection, Reply, Transport};

/// How far this server is on its way into a cluster.
#[derive(Debug)]
pub(crate) struct Forming {
    pub(super) state: Phase,
    /// The search for the servers in [`Config::cluster`](crate::Config::cluster) and in the old
    /// data. `None` once this server is a member, or if there are none.
    pub(super) search: Option<Search>,
    /// The number of times that this server has begun [`Phase::Checking`].
    pub(super) check_round: u64,
    /// The position of a database whose log is lost. Its state must not become the first one of a
    /// cluster: the old cluster may still exist, and the other founders have another state.
    pub(super) state_without_log: Option<LogId>,
    /// When the leader last said that this server must wait to replace its old id.
    pub(super) replacement_pending_at: Option<Instant>,
    pub(super) only_voter: Option<OnlyVoter>,
    pub(super) permit: Permit,
}

/// The transitions are listed in `mod.rs`.
#[derive(Debug)]
pub(super) enum Phase {
    /// The server is not part of a cluster. It searches for the listed servers, or waits for a
    /// call.
    Searching,
    /// The server has a fixed id, and checks that it was not part of the cluster that it forms.
    Checking(Box<Checking>),
    /// The server writes the first state of a cluster that it forms.
    Founding(Box<Founding>),
    /// The server requests that a cluster accepts it.
    Joining(Joining),
    /// A cluster has accepted the server, which waits for the state of this cluster.
    CatchingUp(CatchingUp),
    Member,
}

/// Requests to the other founders.
#[derive(Debug)]
pub(super) struct Checking {
    pub(super) cluster: Cluster,
    pub(super) responder: Responder<BootstrapResult>,
    /// The addresses that have not responded yet.
    pub(super) pending: BTreeSet<String>,
    pub(super) deadline: Instant,
}

/// The first state of a cluster. Until it is durable, the server is uninitialized.
#[derive(Debug)]
pub(super) struct Founding {
    pub(super) cluster: Cluster,
    /// `Responder::None` if the listed servers form the cluster, or after the caller has received
    /// an unknown outcome.
    pub(super) responder: Responder<BootstrapResult>,
    /// `None` until the snapshot of the empty state is durable.
    pub(super) log_write: Option<LogWrite>,
}

/// The write that creates the log of a founder.
#[derive(Debug)]
pub(super) struct LogWrite {
    /// The durable snapshot at which the log begins.
    pub(super) snapshot: SnapshotMeta,
    pub(super) began_at: Instant,
}

/// Requests to join, which go to one address after another.
#[derive(Debug)]
pub(super) struct Joining {
    pub(super) addresses: Vec<String>,
    /// The number of requests that were sent.
    pub(super) requests: usize,
    /// The number of the last request that this server has sent before this attempt.
    pub(super) last_earlier_request: u64,
    pub(super) next_request: Instant,
    pub(super) deadline: Instant,
    /// `Responder::None` if one of the listed servers has reported the cluster.
    pub(super) responder: Responder<JoinResult>,
    /// The reason why the cluster has not accepted the last request.
    pub(super) last_error: Option<JoinError>,
}

#[derive(Debug)]
pub(super) struct CatchingUp {
    pub(super) cluster: ClusterId,
    pub(super) responder: Responder<JoinResult>,
    /// The caller waits until this time, which moves while the cluster sends its state.
    pub(super) deadline: Instant,
    /// From this time on, the status reports that the server is still catching up.
    pub(super) report_at: Instant,
    /// A number that increases with everything that the server receives and applies.
    pub(super) progress: u64,
    /// The time at which `progress` last changed, or the state was last being restored.
    pub(super) progressed_at: Instant,
}

/// Rounds of requests to the listed servers.
#[derive(Debug)]
pub(super) struct Search {
    pub(super) formation: Formation,
    /// Whether the current round awaits responses. Otherwise, the next one follows after a pause.
    is_requesting: bool,
    /// The current round or pause ends at this time.
    ends_at: Instant,
    /// The error of a server that rejected a request of this round.
    rejection: Option<JoinError>,
    /// Whether any server has ever responded.
    has_response: bool,
    /// The error that the status shows.
    pub(super) reported_error: Option<JoinError>,
}

impl Forming {
    /// Returns the state in which a server starts. `state_without_log` is the last applied log id
    /// of a database whose Raft log is lost.
    pub(crate) fn new(
        node: &NodeContext,
        state_without_log: Option<LogId>,
        permit: Permit,
    ) -> Self {
        let NodeContext { ref core, ref env, now, .. } = *node;
        let cluster = node.shared.local().cluster;
        let knows_members = core.membership().members().next().is_some();
        let state = if cluster.is_nil() {
            Phase::Searching
        } else if knows_members {
            Phase::Member
        } else {
            // A cluster accepted this server before the restart, but its snapshot has not arrived.
            // No caller waits, so the deadline can expire at once.
            let deadline = now;
            Phase::CatchingUp(CatchingUp::new(cluster, Responder::None, deadline, now))
        };

        // Until it is a member, the server searches at the configured addresses. If it has set its
        // data aside to rejoin, it also asks the members of its former cluster.
        let mut formation = Formation::new(env.id, &env.config.address, &env.config.cluster);
        formation.fingerprint = env.first_fingerprint;
        if let Some(former) = &env.server.old_cluster {
            formation = formation.with_former(former);
        }
        let is_searching = !formation.addresses().is_empty() && !matches!(state, Phase::Member);
        let search = is_searching.then(|| Search::new(formation, now));

        let only_voter = OnlyVoter::new(core, env, now);
        Self {
            state,
            search,
            check_round: 0,
            state_without_log,
            replacement_pending_at: None,
            only_voter,
            permit,
        }
    }

    /// Returns whether this server is part of a cluster and has its state.
    pub(crate) fn is_member(&self) -> bool {
        matches!(self.state, Phase::Member)
    }

    /// Returns the current phase, and resets it to [`Phase::Searching`].
    pub(super) fn take_state(&mut self) -> Phase {
        std::mem::replace(&mut self.state, Phase::Searching)
    }

    /// Drops the responder of a pending call, because the node stops. The call returns the reason
    /// for the stop.
    pub(crate) fn fail_all(&mut self) {
        drop(self.take_state());
    }

    /// Returns whether this server writes the first state of a cluster.
    pub(crate) fn is_founding(&self) -> bool {
        matches!(self.state, Phase::Founding(_))
    }
}

impl Joining {
    /// Returns the address to which the next request is due.
    pub(super) fn next_address(&mut self, now: Instant, config: &Config) -> Option<String> {
        if now < self.next_request {
            return None;
        }

        let next = self.requests.checked_rem(self.addresses.len())?;
        self.requests += 1;

        // Every address receives a request before the deadline.
        let turns = u32::try_from(self.addresses.len()).unwrap_or(u32::MAX).saturating_add(1);
        self.next_request = now + config.election_timeout.min(config.request_timeout / turns);
        Some(self.addresses[next].clone())
    }

    /// Returns the most specific reason why no cluster has accepted this server in time.
    pub(super) fn take_error(&mut self, own_address: &str, transport: &dyn Transport) -> JoinError {
        if let Some(error) = self.last_error.take() {
            return error;
        }
        refused_error(&self.addresses, transport)
            .or_else(|| unreachable_error(&self.addresses, own_address, transport))
            .unwrap_or_else(|| JoinError::NoResponse { addresses: self.addresses.clone() })
    }
}

impl CatchingUp {
    pub(super) fn new(
        cluster: ClusterId,
        responder: Responder<JoinResult>,
        deadline: Instant,
        now: Instant,
    ) -> Self {
        Self { cluster, responder, deadline, report_at: deadline, progress: 0, progressed_at: now }
    }
}

impl Search {
    fn new(formation: Formation, now: Instant) -> Self {
        Self {
            formation,
            is_requesting: false,
            ends_at: now,
            rejection: None,
            has_response: false,
            reported_error: None,
        }
    }

    /// Records the result of the discovery request to `address`.
    pub(super) fn handle_response(
        &mut self,
        round: u64,
        address: &str,
        result: Result<Reply, Rejection>,
    ) {
        // `Unknown` means that no response has arrived.
        if matches!(result, Err(Rejection::Unknown)) {
            return;
        }
        self.has_response = true;

        match result {
            Ok(Reply::Introduced { introduction }) => {
                // A malformed response is ignored.
                if let Ok(introduction) = Introduction::decode(introduction) {
                    self.formation.handle_response(round, address, introduction);
                }
            }
            Err(Rejection::NotApproved) => self.rejection = Some(JoinError::NotApproved),
            Err(Rejection::WrongSecret) => self.rejection = Some(JoinError::WrongSecret),
            _ => {}
        }
    }

    /// Returns the number and the deadline of the current round, if it should repeat its request to
    /// `address`.
    pub(super) fn ask_again(&mut self, address: &str) -> Option<(u64, Instant)> {
        if !self.is_requesting {
            return None;
        }
        Some((self.formation.ask_again(address)?, self.ends_at))
    }

    /// Returns what to do next, if anything.
    pub(super) fn next_step(&mut self, now: Instant) -> Option<Decision> {
        let has_ended = now >= self.ends_at;
        if !self.is_requesting {
            return has_ended.then_some(Decision::RepeatRound);
        }

        // A round ends early when it has all responses.
        if !has_ended && !self.formation.is_complete() {
            return None;
        }
        self.is_requesting = false;
        Some(self.formation.decide())
    }

    /// Starts a round, which ends at `deadline`. Returns its number and the addresses to contact.
    pub(super) fn start_round(&mut self, deadline: Instant) -> (u64, Vec<String>) {
        self.is_requesting = true;
        self.ends_at = deadline;
        self.rejection = None;
        self.formation.start_round()
    }

    /// Returns the most helpful error for a round of discovery requests that has ended with
    /// `problem`. After a rejection, also delays the next round until `retry_at`.
    pub(super) fn explain(
        &mut self,
        problem: FormationProblem,
        retry_at: Instant,
        own_address: &str,
        transport: &dyn Transport,
    ) -> JoinError {
        // In `problem`, a rejection by the join policy only appears as a missing response. An
        // operator has to fix it, so a quick retry is useless.
        if let Some(rejection) = self.rejection.take() {
            // Extend the current round, which delays the next one.
            self.ends_at = retry_at;
            return rejection;
        }
        let FormationProblem::NoResponse { addresses } = &problem else { return problem.into() };

        // `wrong_node` counts handshakes that were meant for another server, as when this server
        // connects to itself. If its own address is not listed, the list then probably has that
        // address in another spelling.
        let is_listed = self.formation.addresses().iter().any(|listed| listed == own_address);
        if !is_listed && transport.stats().counters.wrong_node > 0 {
            let address = own_address.to_owned();
            return FormationProblem::OtherSpelling { address, listed: addresses.clone() }.into();
        }

        if let Some(error) = refused_error(addresses, transport) {
            return error;
        }

        // If no server has ever responded, the others may be unable to connect to this one.
        if !self.has_response
            && let Some(error) = unreachable_error(addresses, own_address, transport)
        {
            return error;
        }
        problem.into()
    }
}

/// Returns the error if the handshake with one of the `addresses` has failed.
fn refused_error(addresses: &[String], transport: &dyn Transport) -> Option<JoinError> {
    let peers = transport.stats().peers.into_iter();
    let mut listed = peers.filter(|peer| addresses.contains(&peer.address));
    listed
        .find_map(|peer| Some(JoinError::Refused { reason: peer.refusal?, address: peer.address }))
}

/// Returns the error if servers have received requests, but no response has arrived: they cannot
/// connect to `own_address`. Returns `None` if no server was reached, or if the transport does not
/// report it.
fn unreachable_error(
    addresses: &[String],
    own_address: &str,
    transport: &dyn Transport,
) -> Option<JoinError> {
    let peers = transport.stats().peers;
    let was_reached = |address: &&String| {
        peers
            .iter()
            .any(|peer| peer.id.is_none() && peer.address == **address && peer.sent.messages > 0)
    };
    let reached: Vec<String> = addresses.iter().filter(was_reached).cloned().collect();
    if reached.is_empty() {
        return None;
    }

    Some(JoinError::Unreachable { address: own_address.to_owned(), reached })
}
