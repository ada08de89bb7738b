//! Makes this server part of a cluster, and introduces it to other servers that look for one.
//!
//! One state machine ([`State`]) does this. Its events are ticks, calls, responses, finished
//! writes and an applied membership:
//!
//! | from | event | to |
//! |---|---|---|
//! | searching | `bootstrap`, or the listed servers agree on a first membership | founding |
//! | searching | `bootstrap` with a fixed id | checking |
//! | checking | another founder reports that this server has lost its data | searching |
//! | checking | all others have responded, or an election timeout has passed | founding |
//! | searching | `join`, or a listed server reports a cluster | joining |
//! | searching | a listed server reports a cluster with this server as a member | catching up |
//! | founding | the first state is durable | member |
//! | founding | the first snapshot cannot be written | searching |
//! | joining | a cluster accepts this server | catching up |
//! | joining | the cluster rejects this server, or its deadline passes | searching |
//! | catching up | the state machine has applied a membership with this server | member |
//!
//! A server that restarts while it catches up continues to do so. A member never searches again:
//! an operator erases its data first.
//!
//! The writes run outside the event loop. Deadlines and shutdown therefore work while a disk or a
//! state machine hangs.

use std::sync::atomic::Ordering;
use std::time::Instant;

pub(super) mod first_members;
mod fixed_id;
pub(super) mod state;

use self::first_members::{check_first_members, cluster_of};
use self::state::{CatchingUp, Founding, Joining, State, no_response};
use super::Driver;
use super::messages::{
    ApplyTask, BootstrapResult, JoinResult, RequestKind, Responder, SaveError, TakenSnapshot,
};
use super::peers::replies::change_error;
use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, LogId};
use crate::core::{Core, Start};
use crate::error::StopReason;
use crate::membership::{Cluster, Decision, Introduction, Member, Membership, MembershipError};
use crate::results::operations::{BootstrapError, JoinError};
use crate::storage::{Base, HardState, Recovered, SnapshotMeta, WriteBatch};
use crate::transport::{Peer, Rejection, Reply, RequestBody, RequestId};

impl Driver {
    /// Takes the next step into a cluster. Called at every tick.
    pub(super) fn continue_forming(&mut self) {
        match self.forming.state {
            State::Searching => self.search(),
            State::Checking(_) => self.continue_checking(),
            State::Founding(_) => self.expire_founding(),
            State::Joining(_) => self.request_join(),
            State::CatchingUp(_) => self.catch_up(),
            State::Member => {}
        }
    }

    /// Finds or forms the cluster of the servers listed in
    /// [`Config::cluster`](crate::Config::cluster).
    fn search(&mut self) {
        let Some(search) = &mut self.forming.search else { return };
        let Some(decision) = search.next_step(self.now) else { return };
        let config = &self.env.config;
        let request_deadline = self.now + config.request_timeout;
        match decision {
            Decision::RepeatRound => {
                let deadline = self.now + config.election_timeout;
                let (round, addresses) = search.start_round(deadline);
                for address in addresses {
                    self.request_introduction(round, address, deadline);
                }
            }
            Decision::Create(membership) => {
                // Unknown hosts can learn the ids of the servers, but not the secret. They must
                // not be able to compute the id of the cluster.
                let id = cluster_of(&membership, config.join_policy.secret());
                self.found(Cluster { id, membership }, Responder::None);
            }
            Decision::Join(addresses) => self.join(addresses, Responder::None, request_deadline),
            // With the first state, this server can vote immediately, even if all others have
            // crashed.
            Decision::TakePlace(cluster) if cluster.membership.is_first() => {
                self.found(cluster, Responder::None);
            }
            // The leader sends all entries.
            Decision::TakePlace(cluster) => self.adopt(cluster.id, Responder::None, self.now),
            Decision::Wait(problem) => {
                let transport = &**self.network.transport();
                let error = search.explain(problem, request_deadline, &config.address, transport);
                self.report_join_error(Some(error));
            }
        }
    }

    pub(super) fn request_introduction(&mut self, round: u64, address: String, deadline: Instant) {
        let peer = Peer { id: None, address: address.clone() };
        let body = RequestBody::Discover { sender: self.env.member(), proof: None };
        // A server that cannot be reached now receives another request later.
        let _ = self.send_request(&peer, body, RequestKind::Discover { round, address }, deadline);
    }

    pub(super) fn handle_introduction(
        &mut self,
        round: u64,
        address: &str,
        result: Result<Reply, Rejection>,
    ) {
        if matches!(self.forming.state, State::Checking(_)) {
            return self.handle_founder(round, address, result);
        }
        let Some(search) = &mut self.forming.search else {
            return self.handle_located(address, result);
        };
        // `Unknown` means that no response has arrived.
        search.has_response |= !matches!(result, Err(Rejection::Unknown));
        match result {
            Ok(Reply::Introduced { introduction }) => {
                // A malformed response is ignored.
                if let Ok(introduction) = Introduction::decode(introduction) {
                    search.formation.handle_response(round, address, introduction);
                }
            }
            Err(Rejection::NotApproved) => search.rejection = Some(JoinError::NotApproved),
            Err(Rejection::WrongSecret) => search.rejection = Some(JoinError::WrongSecret),
            _ => {}
        }
    }

    pub(super) fn bootstrap(
        &mut self,
        members: Vec<Member>,
        token: &str,
        responder: Responder<BootstrapResult>,
    ) {
        let error = if !matches!(self.forming.state, State::Searching) {
            BootstrapError::AlreadyInitialized
        } else if self.forming.search.is_some() {
            // The other listed servers may be forming a cluster with this one.
            BootstrapError::Membership("the servers in Config::cluster form the cluster themselves")
        } else if let Err(reason) = check_first_members(&members, self.env.id) {
            BootstrapError::Membership(reason)
        } else if token.is_empty() && self.env.config.id.is_some() {
            BootstrapError::MissingToken
        } else {
            let membership = Membership::first(members);
            let id = cluster_of(&membership, token);
            // The catalog of a host gives each replica an id that is never used again.
            if self.env.config.id.is_some() && self.env.host.is_none() {
                return self.check_founders(Cluster { id, membership }, responder);
            }
            return self.found(Cluster { id, membership }, responder);
        };
        responder.fail(error);
    }

    /// Starts to form a cluster. First a snapshot of the empty state is written, then a log that
    /// begins there.
    fn found(&mut self, cluster: Cluster, responder: Responder<BootstrapResult>) {
        let system = cluster.membership.encode();
        let founding = Founding { cluster, responder, log_write: None };
        self.forming.state = State::Founding(Box::new(founding));
        let meta = SnapshotMeta { log_id: FIRST, system, size_bytes: 0 };
        self.apply_queue.start(ApplyTask::Capture(meta));
    }

    /// Handles the snapshot of the empty state.
    pub(super) fn first_snapshot_taken(&mut self, result: Result<TakenSnapshot, SaveError>) {
        let State::Founding(founding) = &mut self.forming.state else { return };
        let meta = match result {
            Ok(taken) => taken.meta,
            Err(error) => {
                // The log was not written, so this server may form a cluster later.
                let (responder, reason) = (founding.responder.take(), error.to_string());
                self.forming.state = State::Searching;
                self.shared.count_snapshot_failure();
                self.report_join_error(Some(JoinError::Snapshot { reason: reason.clone() }));
                return responder.fail(BootstrapError::Snapshot { reason });
            }
        };
        let batch = WriteBatch {
            identity: Some(self.env.identity(founding.cluster.id)),
            reset_to: Some(Base { log_id: FIRST, system: meta.system.clone() }),
            hard_state: Some(FIRST_STATE),
            sync: true,
            ..WriteBatch::default()
        };
        founding.log_write = Some((meta, self.now));
        self.log.initialize(batch);
    }

    /// Fails the call to `bootstrap` if a store has not responded for a request timeout. The
    /// writes continue.
    ///
    /// The state machine has no time limit, because its first state may be large.
    fn expire_founding(&mut self) {
        let State::Founding(founding) = &mut self.forming.state else { return };
        let log_write = founding.log_write.as_ref().map(|(_, began)| *began);
        let began = log_write.or_else(|| self.shared.store_call());
        if began.is_some_and(|began| self.now >= began + self.env.config.request_timeout) {
            founding.responder.take().fail(BootstrapError::Unknown);
        }
    }

    /// Requests that the cluster at one of `addresses` accepts this server.
    pub(super) fn join(
        &mut self,
        addresses: Vec<String>,
        responder: Responder<JoinResult>,
        deadline: Instant,
    ) {
        if !matches!(self.forming.state, State::Searching) {
            return responder.fail(JoinError::AlreadyInitialized);
        }
        self.forming.state = State::Joining(Joining {
            addresses,
            requests: 0,
            next_request: self.now,
            deadline,
            responder,
            last_error: None,
        });
        if !self.env.member().is_valid() {
            let (id, source) = (self.env.id, MembershipError::BadMember);
            return self.fail_joining(JoinError::Rejected { id, source });
        }
        self.request_join();
    }

    /// Sends a request to join to the next address, if one is due.
    fn request_join(&mut self) {
        let State::Joining(joining) = &mut self.forming.state else { return };
        let config = &self.env.config;
        if joining.deadline <= self.now || joining.addresses.is_empty() {
            let (addresses, transport) = (joining.addresses.clone(), &**self.network.transport());
            let error = joining.last_error.take();
            let error = error.or_else(|| no_response(&addresses, &config.address, transport));
            return self.fail_joining(error.unwrap_or(JoinError::NoResponse { addresses }));
        }
        let deadline = joining.deadline;
        let Some(address) = joining.next_address(self.now, config) else { return };
        let (peer, member) = (Peer { id: None, address }, self.env.member());
        let body = RequestBody::Join { member, proof: None };
        // If the request was not sent, the next one goes to another address.
        let _ = self.send_request(&peer, body, RequestKind::Join, deadline);
    }

    pub(super) fn handle_join_response(&mut self, result: Result<Reply, Rejection>) {
        // After one request was accepted, the responses to the others do not matter.
        let State::Joining(joining) = &mut self.forming.state else { return };
        let error = match result {
            Ok(Reply::Joined { cluster }) => {
                let (responder, deadline) = (joining.responder.take(), joining.deadline);
                return self.adopt(cluster, responder, deadline);
            }
            Ok(_) | Err(Rejection::Unknown) => return,
            Err(Rejection::NotApproved) => JoinError::NotApproved,
            Err(Rejection::WrongSecret) => JoinError::WrongSecret,
            Err(rejection) => {
                let source = change_error(&rejection);
                let may_retry =
                    matches!(source, MembershipError::NoLeader(_) | MembershipError::InProgress);
                let error = match source {
                    MembershipError::NoLeader(error) => error.into(),
                    source => JoinError::Rejected { id: self.env.id, source },
                };
                if may_retry {
                    joining.last_error = Some(error);
                    return;
                }
                error
            }
        };
        self.fail_joining(error);
    }

    /// Returns to the search. Reports the error to the caller, or in the status if a listed server
    /// has reported the cluster.
    fn fail_joining(&mut self, error: JoinError) {
        let State::Joining(joining) = self.forming.take_state() else { return };
        match joining.responder {
            Responder::None => self.report_join_error(Some(error)),
            caller => caller.fail(error),
        }
    }

    /// Stores the id of the cluster that has accepted this server. The caller waits for the state
    /// of the cluster until `deadline`.
    fn adopt(&mut self, cluster: ClusterId, caller: Responder<JoinResult>, deadline: Instant) {
        self.forming.state =
            State::CatchingUp(CatchingUp::new(cluster, caller, deadline, self.now));
        let identity = Some(self.env.identity(cluster));
        // The log is idle, because an uninitialized server writes nothing else.
        self.log.initialize(WriteBatch { identity, sync: true, ..WriteBatch::default() });
    }

    /// Handles the end of the first write to the log: this server knows its cluster.
    pub(super) fn initialized(&mut self) {
        match self.forming.state {
            State::Founding(_) => self.founded(),
            State::CatchingUp(CatchingUp { cluster, .. }) => {
                self.shared.set_cluster(cluster);
                self.warn_if_open();
            }
            State::Searching | State::Checking(_) | State::Joining(_) | State::Member => {}
        }
    }

    /// Starts the core on the first state of a cluster, which is durable now.
    fn founded(&mut self) {
        let State::Founding(founding) = self.forming.take_state() else { return };
        let Founding { cluster: Cluster { id, membership }, responder, log_write } = *founding;
        let recovered = Recovered {
            identity: Some(self.env.identity(id)),
            base: Base { log_id: FIRST, system: membership.encode() },
            hard_state: FIRST_STATE,
            last: FIRST,
            ..Recovered::default()
        };
        let core = Core::start(Start {
            id: self.env.id,
            config: &self.env.config,
            ticks: self.env.ticks,
            seed: self.env.seed,
            recovered,
            snapshot: log_write.map(|(snapshot, _)| snapshot),
            applied: FIRST,
        });
        match core {
            Ok(core) => self.core = core,
            Err(reason) => {
                let reason = StopReason::Engine(reason);
                self.shutdown.fail(reason.clone());
                return responder.fail(reason);
            }
        }
        self.commands.skip_to(FIRST.index, self.core.applied().index);
        self.shared.set_cluster(id);
        self.publish();
        self.warn_if_open();
        self.become_member();
        responder.respond_locally(Ok(id));
    }

    /// Logs a warning if every host may join. In a [`Host`](crate::Host), the catalog determines
    /// who joins a group.
    fn warn_if_open(&self) {
        if self.env.host.is_none() {
            self.shared.warn_if_open(&self.env.config);
        }
    }

    /// Gives an accepted server more time while the cluster sends its state, which may be large.
    ///
    /// The leader may need long to write its state, and this server sees only heartbeats until
    /// then. But the leader may also be unable to write it, so this time is limited.
    fn catch_up(&mut self) {
        let received = self.shared.received_bytes.load(Ordering::Relaxed)
            + self.core.last().index
            + self.core.applied().index;
        let is_restoring = self.core.is_installing() || self.apply_queue.is_busy();
        let is_in_contact = self.network.take_contact();
        let (now, timeout) = (self.now, self.env.config.request_timeout);
        let State::CatchingUp(state) = &mut self.forming.state else { return };
        if is_restoring || received != state.received.0 {
            state.received = (received, now);
        }
        let waits_for_state = now < state.received.1 + MAX_TIMEOUTS_WITHOUT_STATE * timeout;
        if is_restoring || is_in_contact && waits_for_state {
            state.deadline = state.deadline.max(now + timeout);
        }
        if state.deadline <= now {
            state.responder.take().fail(JoinError::CatchingUp);
        }
        if state.report_at <= now {
            self.report_join_error(Some(JoinError::CatchingUp));
        }
    }

    /// Responds to the caller of `join` once the state machine has applied the membership that
    /// names this server. A command proposed earlier could be part of the first snapshot, and its
    /// response would be lost.
    pub(super) fn finish_joining(&mut self) {
        if !matches!(self.forming.state, State::CatchingUp(_)) {
            return;
        }
        let membership = self.core.membership();
        let is_ready = membership.member(self.env.id).is_some()
            && self.core.applied().index >= membership.index()
            && !self.core.is_installing()
            && !self.apply_queue.has_restore()
            && self.is_membership_published();
        if is_ready && let State::CatchingUp(joined) = self.forming.take_state() {
            self.become_member();
            joined.responder.respond_locally(Ok(()));
        }
    }

    /// Ends the search for a cluster.
    fn become_member(&mut self) {
        self.report_join_error(None);
        (self.forming.state, self.forming.search) = (State::Member, None);
    }

    /// Publishes and logs why a server that is started with a list is not part of a cluster yet,
    /// unless the reason has not changed.
    fn report_join_error(&mut self, error: Option<JoinError>) {
        if self.forming.search.is_none() {
            return;
        }
        let mut is_new = false;
        self.shared.publish(|status| {
            is_new = status.join_error != error;
            status.join_error.clone_from(&error);
            is_new
        });
        if let Some(error) = error.filter(|_| is_new) {
            tracing::warn!(error = %Chain(&error), "not part of a cluster yet");
        }
    }

    /// Sends this server's id, list and cluster to an uninitialized server.
    ///
    /// The id of the cluster is a secret: a host that knows it can send requests like a member.
    /// Only members and servers that may join receive it.
    pub(super) fn introduce(&mut self, id: RequestId, sender: Member) {
        let mut cluster = self.known_cluster();
        if let Some(Cluster { membership, .. }) = &mut cluster {
            // Only a first membership is needed completely. An unknown host must not cause large
            // responses to any address.
            if !membership.is_first() {
                *membership = membership.only(sender.id);
            }
            // A member must learn that it has lost its disk, also if no new server may join.
            let known = membership.member(sender.id);
            if known.is_none_or(|member| member.address != sender.address)
                && let Err(rejection) =
                    self.admission.check_approval(&sender, self.now, &self.env, &self.shared)
            {
                return self.network.respond_to_joiner(id, sender.address, Err(rejection));
            }
        }
        let listed = self.forming.search.as_ref().map(|search| search.formation.addresses());
        let addresses = listed.unwrap_or_default().to_vec();
        let introduction = Introduction { id: self.env.id, addresses, cluster };
        let reply = Reply::Introduced { introduction: introduction.encode() };
        self.network.respond_to_joiner(id, sender.address, Ok(reply));
    }

    /// Returns this server's cluster, even while the server still writes its first state. Other
    /// servers must not form another cluster in the meantime.
    fn known_cluster(&self) -> Option<Cluster> {
        let id = match &self.forming.state {
            State::Searching | State::Checking(_) | State::Joining(_) => return None,
            State::Founding(founding) => return Some(founding.cluster.clone()),
            State::CatchingUp(catching_up) => catching_up.cluster,
            State::Member => self.shared.local().cluster,
        };
        Some(Cluster { id, membership: self.shared.status().membership })
    }
}

/// The first position in the log of every cluster.
const FIRST: LogId = LogId { term: 1, index: 1 };
const FIRST_STATE: HardState = HardState { term: 1, vote: 0, commit: 1 };
/// The number of timeouts for which an accepted server waits for the first part of the state, if
/// the cluster sends heartbeats.
const MAX_TIMEOUTS_WITHOUT_STATE: u32 = 30;
