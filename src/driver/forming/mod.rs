//! Makes this server part of a cluster, and introduces it to other servers that look for one.
//!
//! One state machine ([`Phase`]) does this. Its events are ticks, calls, responses, finished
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
//! its data is erased or moved first.
//!
//! The writes run outside the event loop. Deadlines and shutdown therefore work while a disk or a
//! state machine hangs.

use std::sync::atomic::Ordering;
use std::time::Instant;

mod discovery;
pub(super) mod first_members;
mod fixed_id;
mod only_voter;
pub(super) mod state;

use self::discovery::request_introduction;
use self::first_members::{check_first_members, cluster_of};
use self::state::{CatchingUp, Forming, Founding, Joining, Phase, no_response};
use super::context::NodeContext;
use super::existing_data::{ExistingData, MAX_EMPTY_BYTES, warn_of_unprotected};
use super::messages::{
    BootstrapResult, JoinResult, RequestKind, Responder, SaveError, TakenSnapshot,
};
use super::report::reporter::Source;
use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, LogId, NodeId};
use crate::core::{Core, HeadStart, Start};
use crate::error::StopReason;
use crate::membership::{
    Cluster, Decision, FormationProblem, Introduction, LostDisk, Member, Membership,
    MembershipError,
};
use crate::results::operations::{BootstrapError, JoinError};
use crate::results::wire::{ReplacementPending, Retry};
use crate::storage::{Base, HardState, Identity, Recovered, SnapshotMeta, WriteBatch};
use crate::transport::{Peer, Rejection, Reply, RequestBody};

/// What must be written before this server is part of a cluster. `dispatch.rs` starts the write.
pub(super) enum FirstWrite {
    Log(Box<WriteBatch>),
    /// A snapshot of the empty state.
    Snapshot(SnapshotMeta),
}

impl Forming {
    /// Takes the next step into a cluster. `is_applying` states whether the state machine works.
    pub(super) fn tick(&mut self, node: &mut NodeContext, is_applying: bool) -> Option<FirstWrite> {
        let max_age = node.env.config.request_timeout + node.env.config.election_timeout;
        if self.replacement_pending_at.is_some_and(|at| node.now > at + max_age) {
            self.report_replacement(node, None);
        }
        self.only_voter.take_if(|check| !check.tick(node));
        match self.state {
            Phase::Searching => return self.search(node),
            Phase::Checking(_) => return self.continue_checking(node),
            Phase::Founding(_) => self.expire_founding(node),
            Phase::Joining(_) => self.request_join(node),
            Phase::CatchingUp(_) => self.catch_up(node, is_applying),
            Phase::Member => {}
        }
        None
    }

    /// Finds or forms the cluster of the servers listed in
    /// [`Config::cluster`](crate::Config::cluster).
    fn search(&mut self, node: &mut NodeContext) -> Option<FirstWrite> {
        let search = self.search.as_mut()?;
        let decision = match (search.next_step(node.now)?, self.orphan) {
            // Such a server reports no list, so the lists also differ if all servers are like it.
            (Decision::Create(_) | Decision::Wait(FormationProblem::DifferentLists { .. }), _)
                if joins_only(node) =>
            {
                Decision::Wait(FormationProblem::JoinsOnly)
            }
            (Decision::Create(_), Some(applied)) => {
                Decision::Wait(FormationProblem::StateWithoutLog { applied })
            }
            (decision, _) => decision,
        };
        let config = &node.env.config;
        let request_deadline = node.now + config.request_timeout;
        match decision {
            Decision::RepeatRound => {
                let deadline = node.now + config.election_timeout;
                let (round, addresses) = search.start_round(deadline);
                for address in addresses {
                    request_introduction(node, round, address, deadline);
                }
            }
            Decision::Create(membership) => {
                // Unknown hosts can learn the ids of the servers, but not the secret. They must
                // not be able to compute the id of the cluster.
                let id = cluster_of(&membership, config.join_policy.secret());
                return Some(self.found(Cluster { id, membership }, Responder::None));
            }
            Decision::Join(addresses) => {
                self.join(node, addresses, Responder::None, request_deadline)
            }
            // With the first state, this server can vote immediately, even if all others have
            // crashed.
            Decision::JoinAsFounder(cluster)
                if cluster.membership.is_first()
                    && self.orphan.is_none()
                    && node.env.existing_data.may_found(cluster.membership.members().count()) =>
            {
                return Some(self.found(cluster, Responder::None));
            }
            // The leader sends all entries.
            Decision::JoinAsFounder(cluster) => {
                return Some(self.adopt(node, cluster.id, Responder::None, node.now));
            }
            Decision::Wait(problem) => {
                let transport = &**node.network.transport();
                let error = search.explain(problem, request_deadline, &config.address, transport);
                self.report_join_error(node, Some(error));
            }
        }
        None
    }

    /// Sends requests to the listed addresses. They may be new addresses of members, even if the
    /// membership contains them, because members may have exchanged their addresses. If several
    /// members move at the same time, they cannot reach each other otherwise.
    pub(super) fn locate_moved_members(node: &mut NodeContext) {
        let (deadline, config) = (node.now + node.env.config.election_timeout, &node.env.config);
        let others = config.cluster.iter().filter(|address| **address != config.address);
        for address in others.cloned().collect::<Vec<_>>() {
            request_introduction(node, 0, address, deadline);
        }
    }

    pub(super) fn handle_introduction(
        &mut self,
        node: &mut NodeContext,
        round: u64,
        address: &str,
        result: Result<Reply, Rejection>,
    ) -> Option<FirstWrite> {
        if matches!(self.state, Phase::Checking(_)) {
            return self.handle_founder(node, round, address, result);
        }
        let is_accepted = matches!(self.state, Phase::CatchingUp(_));
        let Some(search) = self.search.as_mut().filter(|_| !is_accepted) else {
            // `Unknown` means that no response has arrived.
            let has_response = result != Err(Rejection::Unknown);
            let found = handle_located(node, address, result);
            if let Some(check) = self.only_voter.as_mut().filter(|_| has_response) {
                check.handle_response(&node.core, address, found);
            }
            return None;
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
        None
    }

    pub(super) fn bootstrap(
        &mut self,
        node: &mut NodeContext,
        members: Vec<Member>,
        token: &str,
        responder: Responder<BootstrapResult>,
    ) -> Option<FirstWrite> {
        let error = if !matches!(self.state, Phase::Searching)
            || node.env.server.old_cluster.is_some()
        {
            BootstrapError::AlreadyInitialized
        } else if let Some(applied) = self.orphan {
            BootstrapError::StateWithoutLog { applied }
        } else if node.env.server.joins_only {
            BootstrapError::Membership("this server has no data, and must never form a cluster")
        } else if self.search.is_some() {
            // The other listed servers may be forming a cluster with this one.
            BootstrapError::Membership("the servers in Config::cluster form the cluster themselves")
        } else if let Err(reason) = check_first_members(&members, node.env.id) {
            BootstrapError::Membership(reason)
        } else if !node.env.existing_data.may_found(members.len()) {
            BootstrapError::Membership("only a single server can begin with a non-empty database")
        } else if token.is_empty() && node.env.config.id.is_some() {
            BootstrapError::MissingToken
        } else {
            let membership = Membership::first(members);
            let id = cluster_of(&membership, token);
            // The catalog of a host gives each replica an id that is never used again.
            if node.env.config.id.is_some() && node.env.host.is_none() {
                return self.check_founders(node, Cluster { id, membership }, responder);
            }
            return Some(self.found(Cluster { id, membership }, responder));
        };
        responder.fail(error);
        None
    }

    /// Starts to form a cluster. First a snapshot of the empty state is written, then a log that
    /// begins there.
    fn found(&mut self, cluster: Cluster, responder: Responder<BootstrapResult>) -> FirstWrite {
        let system = cluster.membership.encode();
        let founding = Founding { cluster, responder, log_write: None };
        self.state = Phase::Founding(Box::new(founding));
        FirstWrite::Snapshot(SnapshotMeta { log_id: FIRST, system, size_bytes: 0 })
    }

    /// Handles the snapshot of the empty state.
    pub(super) fn first_snapshot_taken(
        &mut self,
        node: &NodeContext,
        result: Result<TakenSnapshot, SaveError>,
    ) -> Option<FirstWrite> {
        let Phase::Founding(founding) = &mut self.state else { return None };
        let meta = match result {
            Ok(taken) => {
                if node.env.existing_data == ExistingData::Unknown
                    && founding.cluster.membership.members().count() > 1
                    && taken.cost.bytes > MAX_EMPTY_BYTES as u64
                {
                    warn_of_unprotected("and the other founders do not receive it");
                }
                taken.meta
            }
            Err(error) => {
                // The log was not written, so this server may form a cluster later.
                let (responder, reason) = (founding.responder.take(), error.to_string());
                self.state = Phase::Searching;
                node.shared.count_snapshot_failure();
                self.report_join_error(node, Some(JoinError::Snapshot { reason: reason.clone() }));
                responder.fail(BootstrapError::Snapshot { reason });
                return None;
            }
        };
        let batch = WriteBatch {
            identity: Some(node.env.identity(founding.cluster.id)),
            reset_to: Some(Base { log_id: FIRST, system: meta.system.clone() }),
            hard_state: Some(FIRST_STATE),
            sync: true,
            ..WriteBatch::default()
        };
        founding.log_write = Some((meta, node.now));
        Some(FirstWrite::Log(Box::new(batch)))
    }

    /// Fails the call to `bootstrap` if a store has not responded for a request timeout. The
    /// writes continue.
    ///
    /// The state machine has no time limit, because its first state may be large.
    fn expire_founding(&mut self, node: &NodeContext) {
        let Phase::Founding(founding) = &mut self.state else { return };
        let log_write = founding.log_write.as_ref().map(|(_, began)| *began);
        let began = log_write.or_else(|| node.shared.store_call());
        if began.is_some_and(|began| node.now >= began + node.env.config.request_timeout) {
            founding.responder.take().fail(BootstrapError::Unknown);
        }
    }

    /// Requests that the cluster at one of `addresses` accepts this server.
    pub(super) fn join(
        &mut self,
        node: &mut NodeContext,
        addresses: Vec<String>,
        responder: Responder<JoinResult>,
        deadline: Instant,
    ) {
        // The addresses of a caller replace those that the search has found.
        let is_automatic =
            matches!(self.state, Phase::Joining(Joining { responder: Responder::None, .. }));
        if !matches!(self.state, Phase::Searching) && !is_automatic {
            return responder.fail(JoinError::AlreadyInitialized);
        }
        if node.env.existing_data == ExistingData::Protected {
            return responder.fail(JoinError::ExistingData);
        }
        self.state = Phase::Joining(Joining {
            addresses,
            requests: 0,
            next_request: node.now,
            deadline,
            responder,
            last_error: None,
        });
        if !node.env.member().is_valid() {
            let (id, source) = (node.env.id, MembershipError::BadMember);
            return self.fail_joining(node, JoinError::Rejected { id, source });
        }
        self.request_join(node);
    }

    /// Sends a request to join to the next address, if one is due.
    fn request_join(&mut self, node: &mut NodeContext) {
        let Phase::Joining(joining) = &mut self.state else { return };
        let config = &node.env.config;
        if joining.deadline <= node.now || joining.addresses.is_empty() {
            let (addresses, transport) = (joining.addresses.clone(), &**node.network.transport());
            let error = joining.last_error.take();
            let error = error.or_else(|| no_response(&addresses, &config.address, transport));
            return self.fail_joining(node, error.unwrap_or(JoinError::NoResponse { addresses }));
        }
        let deadline = joining.deadline;
        let Some(address) = joining.next_address(node.now, config) else { return };
        let (peer, member) = (Peer { id: None, address }, node.env.member());
        let body = RequestBody::Join { member, proof: None };
        // If the request was not sent, the next one goes to another address.
        let _ = node.send_request(&peer, body, RequestKind::Join, deadline);
    }

    pub(super) fn handle_join_response(
        &mut self,
        node: &mut NodeContext,
        result: Result<Reply, Rejection>,
    ) -> Option<FirstWrite> {
        // After one request was accepted, the responses to the others do not matter.
        let Phase::Joining(joining) = &mut self.state else { return None };
        let pending = result.as_ref().err().and_then(ReplacementPending::from_rejection);
        let error = match result {
            Ok(Reply::Joined { cluster }) => {
                let (responder, deadline) = (joining.responder.take(), joining.deadline);
                self.report_replacement(node, None);
                return Some(self.adopt(node, cluster, responder, deadline));
            }
            Ok(_) | Err(Rejection::Unknown) => return None,
            Err(Rejection::NotApproved) => JoinError::NotApproved,
            Err(Rejection::WrongSecret) => JoinError::WrongSecret,
            Err(rejection) => {
                let source = MembershipError::from_rejection(&rejection);
                let may_retry = source.retry() == Retry::Automatic;
                let error = match source {
                    MembershipError::NoLeader(error) => error.into(),
                    source => JoinError::Rejected { id: node.env.id, source },
                };
                if may_retry {
                    joining.last_error = Some(error);
                    return None;
                }
                error
            }
        };
        // The caller finds the step in the status.
        self.report_replacement(node, pending);
        let is_used =
            matches!(error, JoinError::Rejected { source: MembershipError::UsedId { .. }, .. });
        self.fail_joining(node, error);
        (is_used && node.env.config.id.is_none()).then(|| self.replace_id(node))
    }

    /// Stores another random id, and stops the node, because its transport and its application
    /// know the old one. The log has no cluster, and so neither a vote nor an entry of the old id.
    fn replace_id(&mut self, node: &mut NodeContext) -> FirstWrite {
        // A tick in this turn must not begin another write. The shutdown waits for this one.
        self.search = None;
        node.shutdown.fail(StopReason::UsedId);
        let runtime = &node.env.runtime;
        let id = NodeId::from_random(runtime.random() | 1 << 63, runtime.random());
        let identity = Some(Identity { node: id, ..node.env.identity(ClusterId::NIL) });
        FirstWrite::Log(Box::new(WriteBatch { identity, sync: true, ..WriteBatch::default() }))
    }

    /// Publishes what this server waits for before it gets the place of a voter.
    fn report_replacement(&mut self, node: &mut NodeContext, pending: Option<ReplacementPending>) {
        self.replacement_pending_at = pending.as_ref().map(|_| node.now);
        let server = node.env.member().label().to_owned();
        let lost = pending.map(|it| LostDisk { server, step: it.step, old_id: Some(it.old) });
        node.report_lost_disks(Source::Forming, lost.into_iter().collect());
    }

    /// Returns to the search. Reports the error to the caller, or in the status if a listed server
    /// has reported the cluster.
    fn fail_joining(&mut self, node: &NodeContext, error: JoinError) {
        let Phase::Joining(joining) = self.take_state() else { return };
        match joining.responder {
            Responder::None => self.report_join_error(node, Some(error)),
            caller => caller.fail(error),
        }
    }

    /// Stores the id of the cluster that has accepted this server. The caller waits for the state
    /// of the cluster until `deadline`.
    fn adopt(
        &mut self,
        node: &NodeContext,
        cluster: ClusterId,
        caller: Responder<JoinResult>,
        deadline: Instant,
    ) -> FirstWrite {
        self.state = Phase::CatchingUp(CatchingUp::new(cluster, caller, deadline, node.now));
        let identity = Some(node.env.identity(cluster));
        // The log is idle, because an uninitialized server writes nothing else.
        FirstWrite::Log(Box::new(WriteBatch { identity, sync: true, ..WriteBatch::default() }))
    }

    /// Handles the end of the first write to the log: this server knows its cluster. Returns the
    /// position of the first state if it has formed one.
    pub(super) fn initialized(&mut self, node: &mut NodeContext) -> Option<LogId> {
        match self.state {
            Phase::Founding(_) => return self.founded(node),
            Phase::CatchingUp(CatchingUp { cluster, .. }) => {
                node.shared.set_cluster(cluster);
                warn_if_open(node);
            }
            Phase::Searching | Phase::Checking(_) | Phase::Joining(_) | Phase::Member => {}
        }
        None
    }

    /// Starts the core on the first state of a cluster, which is durable now.
    fn founded(&mut self, node: &mut NodeContext) -> Option<LogId> {
        let Phase::Founding(founding) = self.take_state() else { return None };
        let Founding { cluster: Cluster { id, membership }, responder, log_write } = *founding;
        let recovered = Recovered {
            identity: Some(node.env.identity(id)),
            base: Base { log_id: FIRST, system: membership.encode() },
            hard_state: FIRST_STATE,
            last: FIRST,
            ..Recovered::default()
        };
        let core = Core::start(Start {
            id: node.env.id,
            config: &node.env.config,
            ticks: node.env.ticks,
            seed: node.env.seed,
            recovered,
            snapshot: log_write.map(|(snapshot, _)| snapshot),
            applied: FIRST,
        });
        match core {
            Ok(core) => node.core = core,
            Err(reason) => {
                let reason = StopReason::Engine(reason);
                node.shutdown.fail(reason.clone());
                responder.fail(reason);
                return None;
            }
        }
        // A host gives one replica of each group a priority.
        let is_preferred = node.env.host.is_some() && node.env.config.priority > 0;
        node.core.give_head_start(if is_preferred {
            HeadStart::Preferred
        } else {
            HeadStart::AtOnce
        });
        node.shared.set_cluster(id);
        node.publish();
        warn_if_open(node);
        self.become_member(node);
        responder.respond_locally(Ok(id));
        Some(FIRST)
    }

    /// Gives an accepted server more time while the cluster sends its state, which may be large.
    ///
    /// The leader may need long to write its state, and this server sees only heartbeats until
    /// then. But the leader may also be unable to write it, so this time is limited.
    fn catch_up(&mut self, node: &mut NodeContext, is_applying: bool) {
        let received = node.shared.reception.bytes.load(Ordering::Relaxed)
            + node.core.last().index
            + node.core.applied().index;
        let is_restoring = node.core.is_installing() || is_applying;
        let is_in_contact = node.network.take_contact();
        let (now, timeout) = (node.now, node.env.config.request_timeout);
        let Phase::CatchingUp(state) = &mut self.state else { return };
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
            self.report_join_error(node, Some(JoinError::CatchingUp));
        }
    }

    /// Responds to the caller of `join` once the state machine has applied the membership that
    /// names this server. A command proposed earlier could be part of the first snapshot, and its
    /// response would be lost.
    pub(super) fn finish_joining(&mut self, node: &NodeContext, has_restore: bool) {
        if !matches!(self.state, Phase::CatchingUp(_)) {
            return;
        }
        let membership = node.core.membership();
        let is_ready = membership.member(node.env.id).is_some()
            && node.core.applied().index >= membership.index()
            && !node.core.is_installing()
            && !has_restore
            && node.is_membership_published();
        if is_ready && let Phase::CatchingUp(joined) = self.take_state() {
            self.become_member(node);
            joined.responder.respond_locally(Ok(()));
        }
    }

    /// Ends the search for a cluster.
    fn become_member(&mut self, node: &NodeContext) {
        self.report_join_error(node, None);
        (self.state, self.search) = (Phase::Member, None);
    }

    /// Publishes and logs why a server that is started with a list is not part of a cluster yet,
    /// unless the reason has not changed.
    fn report_join_error(&mut self, node: &NodeContext, error: Option<JoinError>) {
        let Some(search) = self.search.as_mut().filter(|it| it.reported_error != error) else {
            return;
        };
        search.reported_error.clone_from(&error);
        node.shared.show(|status| status.join_error.clone_from(&error));
        if let Some(error) = error {
            tracing::warn!(error = %Chain(&error), "not part of a cluster yet");
        }
    }

    /// Returns this server's id, list and cluster for an uninitialized server, and whether the join
    /// policy must approve that server first.
    ///
    /// The id of the cluster is a secret: a host that knows it can send requests like a member.
    /// Only members and servers that may join receive it.
    pub(super) fn introduce(&self, node: &NodeContext, sender: &Member) -> (Reply, bool) {
        let (mut cluster, mut needs_approval) = (self.known_cluster(node), false);
        if let Some(Cluster { membership, .. }) = &mut cluster {
            // Only a first membership is needed completely. An unknown host must not cause large
            // responses to any address.
            if !membership.is_first() {
                *membership = membership.only(sender.id);
            }
            if node.shared.with_state(|state| state.withholds_removal(sender.id)) {
                membership.tombstones.clear();
            }
            // A member must learn that it has lost its disk, also if no new server may join.
            let known = membership.member(sender.id);
            needs_approval = known.is_none_or(|member| member.address != sender.address);
        }
        let listed = self.search.as_ref().map(|search| search.formation.addresses());
        // With another list, the others do not form a cluster with this server.
        let may_form = self.orphan.is_none() && !joins_only(node);
        let addresses = listed.filter(|_| may_form).unwrap_or_default().to_vec();
        let introduction = Introduction { id: node.env.id, addresses, cluster };
        (Reply::Introduced { introduction: introduction.encode() }, needs_approval)
    }

    /// Returns this server's cluster, even while the server still writes its first state, or has
    /// only old data. Other servers must not form another cluster in the meantime.
    fn known_cluster(&self, node: &NodeContext) -> Option<Cluster> {
        let id = match &self.state {
            Phase::Searching | Phase::Checking(_) | Phase::Joining(_) => {
                node.env.server.old_cluster.as_ref()?.id
            }
            Phase::Founding(founding) => return Some(founding.cluster.clone()),
            Phase::CatchingUp(catching_up) => catching_up.cluster,
            Phase::Member => node.shared.local().cluster,
        };
        Some(Cluster { id, membership: node.shared.node_state().membership })
    }
}

/// Returns whether this server must not form a cluster with the listed servers.
fn joins_only(NodeContext { env, .. }: &NodeContext) -> bool {
    env.server.joins_only || !env.existing_data.may_found(env.config.cluster.len())
}

/// Logs a warning if every host may join. In a [`Host`](crate::Host), the catalog determines
/// who joins a group.
fn warn_if_open(node: &NodeContext) {
    if node.env.host.is_none() {
        node.shared.warn_if_open(&node.env.config);
    }
}

/// Remembers the address of a member that has responded to a request of this member. The response
/// also reports a removal, which this server cannot learn otherwise if all others have new ids.
/// Returns the membership in the response, if it is that of this server's cluster.
fn handle_located(
    node: &mut NodeContext,
    address: &str,
    result: Result<Reply, Rejection>,
) -> Option<Membership> {
    let Ok(Reply::Introduced { introduction }) = result else { return None };
    let introduction = Introduction::decode(introduction).ok()?;
    let own = node.shared.local().cluster;
    let cluster = introduction.cluster.filter(|cluster| cluster.id == own)?;
    node.network.peers.note_sender(node.core.membership(), introduction.id, &address.into());
    if let Some(removed) = cluster.membership.removal(node.env.id) {
        node.shared.record_removal(removed);
    }
    Some(cluster.membership)
}

/// The first position in the log of every cluster.
const FIRST: LogId = LogId { term: 1, index: 1 };
const FIRST_STATE: HardState = HardState { term: 1, vote: 0, commit: 1 };
/// The number of timeouts for which an accepted server waits for the first part of the state, if
/// the cluster sends heartbeats.
const MAX_TIMEOUTS_WITHOUT_STATE: u32 = 30;
