//! Makes this server part of a cluster, and introduces it to other servers that look for one.
//! On the leader, `gate.rs` applies the join policy, and `joiners.rs` adds the servers that pass.
//!
//! One state machine ([`Phase`]) leads into a cluster. Its events are ticks, calls, responses,
//! finished writes and an applied membership:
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

use std::cmp::Reverse;
use std::sync::atomic::Ordering;
use std::time::Instant;

mod discovery;
pub(crate) mod first_members;
mod fixed_id;
pub(super) mod gate;
pub(super) mod joiners;
mod only_voter;
pub(crate) mod permit;
mod requests;
pub(crate) mod state;

use self::discovery::{NO_ROUND, redact_membership, request_introduction};
use self::first_members::{check_first_members, cluster_of};
use self::gate::JoinGate;
use self::state::{CatchingUp, Forming, Founding, LogWrite, Phase};
use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, LogId};
use crate::common::version::Version;
use crate::core::{Core, HeadStart, Start};
use crate::driver::context::NodeContext;
use crate::driver::responder::{BootstrapResult, JoinResult, Responder};
use crate::driver::snapshots::results::{SaveError, TakenSnapshot};
use crate::error::StopReason;
use crate::membership::{
    Cluster, Decision, FormationProblem, Introduction, Member, Membership, MembershipError,
};
use crate::results::operations::{BootstrapError, JoinError};
use crate::storage::{Base, HardState, Recovered, SnapshotMeta, WriteBatch};
use crate::transport::{Rejection, Reply};

/// What must be written before this server is part of a cluster. `dispatch.rs` starts the write.
pub(crate) enum FirstWrite {
    Log(Box<WriteBatch>),
    /// A snapshot of the empty state.
    Snapshot(SnapshotMeta),
}

impl Forming {
    /// Advances this server's attempt to form or join a cluster. Returns the disk write to start,
    /// if the next step needs one. `is_applying` states whether the state machine is busy.
    pub(crate) fn tick(&mut self, node: &mut NodeContext, is_applying: bool) -> Option<FirstWrite> {
        // After a lost disk, the status shows that this server waits to replace its old id. Clear
        // that notice when the leader no longer repeats it.
        let max_age = node.env.config.request_timeout + node.env.config.election_timeout;
        if self.replacement_pending_at.is_some_and(|reported_at| node.now > reported_at + max_age) {
            self.report_replacement(node, None);
        }

        self.permit.tick(node);

        // A restarted single voter checks that its data is no old copy before it elects itself.
        if let Some(check) = &mut self.only_voter {
            let is_still_needed = check.tick(node);
            if !is_still_needed {
                self.only_voter = None;
            }
        }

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
    ///
    /// The search sends rounds of discovery requests, and this acts on the result of each round.
    /// Returns the write to start if this server enters a cluster.
    fn search(&mut self, node: &mut NodeContext) -> Option<FirstWrite> {
        let search = self.search.as_mut()?;
        let decision = search.next_step(node.now)?;
        // A server that must not form a cluster gets `Wait` instead of `Create`.
        let decision = restrict_founding(node, decision, self.state_without_log);
        let decision = self.permit.restrict(decision);

        let config = &node.env.config;
        let request_deadline = node.now + config.request_timeout;
        match decision {
            Decision::RepeatRound => {
                let round_deadline = node.now + config.election_timeout;
                let (round, addresses) = search.start_round(round_deadline);
                for address in addresses {
                    request_introduction(node, round, address, round_deadline);
                }
            }
            Decision::Create(membership) => {
                // The cluster id lets its holder send requests like a member. Anyone can learn the
                // membership, so the id also depends on the join secret.
                let id = cluster_of(&membership, config.join_policy.secret());
                return Some(self.start_founding(
                    Cluster { id, membership },
                    FIRST_LOG_ID,
                    Responder::None,
                ));
            }
            Decision::Join(addresses) => {
                self.join(node, addresses, Responder::None, request_deadline);
            }
            Decision::JoinAsFounder(cluster) => return Some(self.join_as_founder(node, cluster)),
            Decision::Wait(problem) => {
                let transport = &**node.network.transport();
                // If this server was rejected, `explain` also delays the next round.
                let retry_at = request_deadline;
                let error = search.explain(problem, retry_at, &config.address, transport);
                self.report_join_error(node, Some(error));
            }
        }
        None
    }

    /// Enters a cluster that others have formed with this server as one of the initial members.
    fn join_as_founder(&mut self, node: &NodeContext, cluster: Cluster) -> FirstWrite {
        let can_write_first_state = cluster.membership.is_first()
            && self.state_without_log.is_none()
            && node.env.existing_data.may_found(cluster.membership.members().count());

        if can_write_first_state {
            // By writing the initial snapshot and log itself, this server can vote immediately,
            // even if all others have crashed.
            self.start_founding(cluster, FIRST_LOG_ID, Responder::None)
        } else {
            // Store only the cluster id, and receive the state from the leader.
            self.start_catching_up(node, cluster.id, Responder::None, node.now)
        }
    }

    /// Sends requests to the listed addresses. They may be new addresses of members, even if the
    /// membership contains them, because members may have exchanged their addresses. If several
    /// members move at the same time, they cannot reach each other otherwise.
    pub(crate) fn locate_moved_members(node: &mut NodeContext) {
        let config = &node.env.config;
        let deadline = node.now + config.election_timeout;
        let other_addresses: Vec<String> =
            config.cluster.iter().filter(|address| **address != config.address).cloned().collect();

        for address in other_addresses {
            request_introduction(node, NO_ROUND, address, deadline);
        }
    }

    /// Handles the result of a discovery request, whose purpose depends on the phase. Returns the
    /// write to start if this server now forms a cluster.
    pub(crate) fn handle_introduction(
        &mut self,
        node: &mut NodeContext,
        round: u64,
        address: &str,
        result: Result<Reply, Rejection>,
    ) -> Option<FirstWrite> {
        // Before `bootstrap`, a server with a configured id checks whether it has lost its data.
        if matches!(self.state, Phase::Checking(_)) {
            return self.handle_founder(node, round, address, result);
        }

        // A server without a cluster searches for one.
        let is_accepted = matches!(self.state, Phase::CatchingUp(_));
        if !is_accepted && let Some(search) = &mut self.search {
            search.handle_response(round, address, result);

            // Responses that keep changing wait for a tick, or the rounds would never pause.
            let can_continue =
                matches!(self.state, Phase::Searching) && search.formation.is_stable();
            return if can_continue { self.search(node) } else { None };
        }

        // A member asks to find members with new addresses. A restarted single voter also asks
        // whether a newer membership exists. `Unknown` means that no response has arrived.
        let has_response = result != Err(Rejection::Unknown);
        let membership = learn_from_member(node, address, result);
        if has_response && let Some(check) = &mut self.only_voter {
            check.handle_response(&node.core, address, membership);
        }
        None
    }

    /// Starts to form a cluster of `members`, whose log begins at `first`. Returns the write to
    /// start, unless the call is rejected or the other founders must be asked first.
    pub(crate) fn bootstrap(
        &mut self,
        node: &mut NodeContext,
        members: Vec<Member>,
        token: &str,
        first: LogId,
        responder: Responder<BootstrapResult>,
    ) -> Option<FirstWrite> {
        if let Err(error) = self.check_bootstrap(node, &members, token) {
            responder.fail(error);
            return None;
        }

        let membership = Membership::first(members);
        let cluster = Cluster { id: cluster_of(&membership, token), membership };

        // A server with a fixed id may have been part of this cluster before it lost its disk. This
        // cannot happen on a `Host`, whose catalog gives each replica an id that is never used
        // again.
        if node.env.config.id.is_some() && !node.env.server.is_group() {
            return self.check_founders(node, cluster, responder);
        }
        Some(self.start_founding(cluster, first, responder))
    }

    /// Returns an error if this server must not form a cluster with these members and this token.
    fn check_bootstrap(
        &self,
        node: &NodeContext,
        members: &[Member],
        token: &str,
    ) -> Result<(), BootstrapError> {
        // This server must have neither a cluster nor the data of an earlier one.
        if !matches!(self.state, Phase::Searching) || node.env.server.old_cluster.is_some() {
            return Err(BootstrapError::AlreadyInitialized);
        }
        if let Some(applied) = self.state_without_log {
            return Err(BootstrapError::StateWithoutLog { applied });
        }

        // The server must not be set up to enter a cluster in another way.
        if self.search.is_some() {
            // The other listed servers may be forming a cluster with this one.
            return Err(BootstrapError::Membership(
                "the servers in Config::cluster form the cluster themselves",
            ));
        }

        // The arguments must be valid for this server.
        check_first_members(members, node.env.id).map_err(BootstrapError::Membership)?;
        for member in members {
            if let Err(error) = node.network.transport().check(&member.address, 0) {
                return Err(BootstrapError::Address { reason: error.to_string() });
            }
        }
        if !node.env.existing_data.may_found(members.len()) {
            return Err(BootstrapError::Membership(
                "only a single server can begin with a non-empty database",
            ));
        }
        // With configured ids, only the token gives clusters with the same members different ids.
        if token.is_empty() && node.env.config.id.is_some() {
            return Err(BootstrapError::MissingToken);
        }
        Ok(())
    }

    /// Starts to form a cluster. First a snapshot of the empty state is written, then a log that
    /// begins there.
    fn start_founding(
        &mut self,
        cluster: Cluster,
        first: LogId,
        responder: Responder<BootstrapResult>,
    ) -> FirstWrite {
        let system = cluster.membership.encode();
        let founding = Founding { cluster, responder, log_write: None };
        self.state = Phase::Founding(Box::new(founding));
        FirstWrite::Snapshot(SnapshotMeta { log_id: first, system, size_bytes: 0 })
    }

    /// Continues to form a cluster after the snapshot of the empty state was written. Returns the
    /// write that creates the log, or `None` if the snapshot has failed.
    pub(crate) fn first_snapshot_taken(
        &mut self,
        node: &NodeContext,
        result: Result<TakenSnapshot, SaveError>,
    ) -> Option<FirstWrite> {
        let Phase::Founding(founding) = &mut self.state else { return None };

        let snapshot = match result {
            Ok(snapshot) => snapshot,
            Err(error) => {
                // The log was not written, so this server may form a cluster later.
                let responder = founding.responder.take();
                self.state = Phase::Searching;

                let reason = error.to_string();
                node.shared.count_snapshot_failure();
                self.report_join_error(node, Some(JoinError::Snapshot { reason: reason.clone() }));
                responder.fail(BootstrapError::Snapshot { reason });
                return None;
            }
        };

        // Create a log that begins at the snapshot.
        let first = snapshot.meta.log_id;
        let batch = WriteBatch {
            identity: Some(node.env.identity(founding.cluster.id)),
            reset_to: Some(Base { log_id: first, system: snapshot.meta.system.clone() }),
            hard_state: Some(first_hard_state(first)),
            sync: true,
            ..WriteBatch::default()
        };
        founding.log_write = Some(LogWrite { snapshot: snapshot.meta, began_at: node.now });
        Some(FirstWrite::Log(Box::new(batch)))
    }

    /// Fails the call to `bootstrap` if a store has not responded for a request timeout. The
    /// writes continue.
    ///
    /// The state machine has no time limit, because its first state may be large.
    fn expire_founding(&mut self, node: &NodeContext) {
        let Phase::Founding(founding) = &mut self.state else { return };

        let waiting_since = match &founding.log_write {
            Some(write) => Some(write.began_at),
            None => node.shared.store_call(),
        };
        if waiting_since.is_some_and(|since| node.now >= since + node.env.config.request_timeout) {
            founding.responder.take().fail(BootstrapError::Unknown);
        }
    }

    /// Stores the id of the cluster that has accepted this server. The caller waits for the state
    /// of the cluster until `deadline`.
    fn start_catching_up(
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
    pub(crate) fn initialized(&mut self, node: &mut NodeContext) -> Option<LogId> {
        match self.state {
            Phase::Founding(_) => return self.finish_founding(node),
            Phase::CatchingUp(CatchingUp { cluster, .. }) => {
                node.shared.set_cluster(cluster);
                self.permit.tick(node);
            }
            Phase::Searching | Phase::Checking(_) | Phase::Joining(_) | Phase::Member => {}
        }
        None
    }

    /// Starts the Raft core of a new cluster, whose initial snapshot and log are durable now.
    /// Returns the log id of that snapshot, or `None` if the core cannot start and the node stops.
    fn finish_founding(&mut self, node: &mut NodeContext) -> Option<LogId> {
        let Phase::Founding(founding) = self.take_state() else { return None };
        let Founding { cluster: Cluster { id, membership }, responder, log_write } = *founding;
        let snapshot = log_write?.snapshot;
        let first = snapshot.log_id;

        // Start a new core as if the log that was just written had been recovered from disk.
        let recovered = Recovered {
            identity: Some(node.env.identity(id)),
            base: Base { log_id: first, system: membership.encode() },
            hard_state: first_hard_state(first),
            last: first,
            ..Recovered::default()
        };
        let started = Core::start(Start {
            id: node.env.id,
            config: &node.env.config,
            ticks: node.env.ticks,
            seed: node.env.seed,
            recovered,
            snapshot: Some(snapshot),
            applied: first,
        });
        match started {
            Ok(core) => node.core = core,
            Err(reason) => {
                let reason = StopReason::Engine(reason);
                node.shutdown.fail(reason.clone());
                responder.fail(reason);
                return None;
            }
        }

        // The only voter, or a preferred leader, may skip its first election timeout.
        let head_start = founder_head_start(node);
        node.core.give_head_start(head_start);

        // Publish the cluster before the caller of `bootstrap` receives its id.
        node.shared.set_cluster(id);
        node.publish();
        self.permit.tick(node);
        self.become_member(node);
        responder.respond_locally(Ok(id));
        Some(first)
    }

    /// Extends or enforces the deadline of `join` while an accepted server waits for its snapshot.
    ///
    /// The leader may need a long time to write a large snapshot, and sends only heartbeats until
    /// then, so these extend the deadline. The write may also keep failing, so heartbeats without
    /// any progress count only for a limited time.
    fn catch_up(&mut self, node: &mut NodeContext, is_applying: bool) {
        let now = node.now;
        let timeout = node.env.config.request_timeout;
        let is_in_contact = node.network.take_contact();
        let Phase::CatchingUp(catching_up) = &mut self.state else { return };

        // A removed server will never apply a membership that contains it.
        if node.shared.check_member().is_err() {
            let id = node.env.id;
            let source = MembershipError::UsedId { id };
            catching_up.responder.take().fail(JoinError::Rejected { id, source });
        }

        // This sum only serves to detect that something was received or applied.
        let progress = node.shared.reception.bytes.load(Ordering::Relaxed)
            + node.core.last().index
            + node.core.applied().index;
        let is_loading_state = node.core.is_installing() || is_applying;
        if is_loading_state || progress != catching_up.progress {
            catching_up.progress = progress;
            catching_up.progressed_at = now;
        }

        // Loading the state always extends the deadline. Heartbeats alone do so for a while.
        let has_recent_progress =
            now < catching_up.progressed_at + MAX_TIMEOUTS_WITHOUT_STATE * timeout;
        if is_loading_state || (is_in_contact && has_recent_progress) {
            catching_up.deadline = catching_up.deadline.max(now + timeout);
        }

        // The caller gets an error at the extended `deadline`, and the status shows one from
        // `report_at` on. In both cases, the server continues to catch up.
        if catching_up.deadline <= now {
            catching_up.responder.take().fail(JoinError::CatchingUp);
        }
        if catching_up.report_at <= now {
            self.report_join_error(node, Some(JoinError::CatchingUp));
        }
    }

    /// Responds to the caller of `join` once the state machine has applied the membership that
    /// names this server. A command proposed earlier could be part of the first snapshot, and its
    /// response would be lost.
    pub(crate) fn finish_joining(&mut self, node: &NodeContext, has_restore: bool) {
        if !matches!(self.state, Phase::CatchingUp(_)) {
            return;
        }

        let membership = node.core.membership();
        let is_ready = membership.member(node.env.id).is_some()
            && node.core.applied().index >= membership.index()
            && !node.core.is_installing()
            && !has_restore
            && node.is_membership_published();
        if !is_ready {
            return;
        }

        if let Phase::CatchingUp(joined) = self.take_state() {
            self.become_member(node);
            joined.responder.respond_locally(Ok(()));
        }
    }

    /// Ends the search for a cluster.
    fn become_member(&mut self, node: &NodeContext) {
        self.report_join_error(node, None);
        self.state = Phase::Member;
        self.search = None;
    }

    /// Publishes and logs why a server that is started with a list is not part of a cluster yet,
    /// unless the reason has not changed.
    fn report_join_error(&mut self, node: &NodeContext, error: Option<JoinError>) {
        let Some(search) = &mut self.search else { return };
        if search.reported_error == error {
            return;
        }

        search.reported_error.clone_from(&error);
        node.shared.show(|status| status.join_error.clone_from(&error));
        if let Some(error) = error {
            tracing::warn!(error = %Chain(&error), "not part of a cluster yet");
        }
    }

    /// Notes that the server at `address` runs, because it has sent a discovery request. If it has
    /// started after this one, it has missed the request of the current round.
    pub(crate) fn note_searcher(&mut self, node: &mut NodeContext, address: &str) {
        if matches!(self.state, Phase::Searching)
            && let Some((round, deadline)) =
                self.search.as_mut().and_then(|own| own.ask_again(address))
        {
            request_introduction(node, round, address.to_owned(), deadline);
        }
    }

    /// Answers a discovery request with this server's id, seed addresses and cluster, if any.
    ///
    /// The id of the cluster is a secret: a host that knows it can send requests like a member.
    /// Only members and servers that may join receive it.
    pub(crate) fn introduce(
        &self,
        node: &NodeContext,
        gate: &mut JoinGate,
        sender: &Member,
    ) -> Result<Reply, Rejection> {
        let mut cluster = self.known_cluster(node);
        if let Some(Cluster { membership, .. }) = &mut cluster {
            redact_membership(node, membership, sender.id);

            // A member at its known address needs no approval. It must learn that it has lost its
            // disk, even if no new server may join.
            let entry = membership.member(sender.id);
            if entry.is_none_or(|member| member.address != sender.address) {
                gate.check_approval(node, sender)?;
            }
        }

        let addresses = self.seed_addresses_to_report(node);
        // An earlier release could not decode the fingerprint, and another application version may
        // have other fields.
        let is_comparable = sender.version.kontiki >= Version::EXACT_VALUES
            && sender.version.application == node.env.config.application_version;
        let fingerprint = node.env.first_fingerprint.filter(|_| is_comparable);

        let introduction = Introduction { id: node.env.id, addresses, cluster, fingerprint };
        Ok(Reply::Introduced { introduction: introduction.encode() })
    }

    /// Returns the seed addresses (`Config::cluster`), or none if this server must not form a
    /// cluster. Servers form a cluster only if they report the same seed addresses.
    fn seed_addresses_to_report(&self, node: &NodeContext) -> Vec<String> {
        let may_form = self.state_without_log.is_none() && !joins_only(node);
        match &self.search {
            Some(search) if may_form => search.formation.addresses().to_vec(),
            _ => Vec::new(),
        }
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

/// Replaces the decision to form a cluster with a reason to wait, if this server must not form one.
/// `state_without_log` is the position of a database whose log is lost.
fn restrict_founding(
    node: &NodeContext,
    decision: Decision,
    state_without_log: Option<LogId>,
) -> Decision {
    let creates = matches!(decision, Decision::Create(_));

    // Servers that may only join report an empty list of addresses, which differs from the
    // configured list. If this server is one of them, report that cause instead of the mismatch.
    let lists_differ = matches!(decision, Decision::Wait(FormationProblem::DifferentLists { .. }));
    if (creates || lists_differ) && joins_only(node) {
        return Decision::Wait(FormationProblem::JoinsOnly);
    }

    if creates && let Some(applied) = state_without_log {
        return Decision::Wait(FormationProblem::StateWithoutLog { applied });
    }
    decision
}

/// Returns whether this server has data from before kontiki, which the other founders would lack.
fn joins_only(NodeContext { env, .. }: &NodeContext) -> bool {
    !env.existing_data.may_found(env.config.cluster.len())
}

/// Returns how a founder may skip its first election timeout: as the preferred leader
/// (`Preferred`), or as the only voter (which `AtOnce` checks).
///
/// Only one founder may be preferred, or their votes would split. A multi-group `Host` chooses it.
/// Other founders all derive it from their first membership.
fn founder_head_start(node: &NodeContext) -> HeadStart {
    let is_preferred = if node.env.server.is_group() {
        node.env.config.priority > 0
    } else {
        let voters = node.core.membership().voters();
        let first = voters.min_by_key(|voter| (Reverse(voter.priority), &voter.address));
        first.is_some_and(|voter| voter.id == node.env.id)
    };
    if is_preferred { HeadStart::Preferred } else { HeadStart::AtOnce }
}

/// Remembers the address of a member that has responded to a request of this member. The response
/// also reports a removal, which this server cannot learn otherwise if all others have new ids.
/// Returns the membership in the response, if the sender belongs to this server's cluster.
fn learn_from_member(
    node: &mut NodeContext,
    address: &str,
    result: Result<Reply, Rejection>,
) -> Option<Membership> {
    let Ok(Reply::Introduced { introduction }) = result else { return None };
    let introduction = Introduction::decode(introduction).ok()?;
    let own_cluster = node.shared.local().cluster;
    let cluster = introduction.cluster.filter(|cluster| cluster.id == own_cluster)?;

    node.network.peers.note_sender(node.core.membership(), introduction.id, &address.into());
    if let Some(removed) = cluster.membership.removal(node.env.id) {
        node.shared.record_removal(removed);
    }
    Some(cluster.membership)
}

fn first_hard_state(first: LogId) -> HardState {
    HardState::new(first.term, None, first.index)
}

/// The first position in the log of a cluster that does not come from a backup.
pub(crate) const FIRST_LOG_ID: LogId = LogId { term: 1, index: 1 };
/// The number of timeouts for which an accepted server waits for the first part of the state, if
/// the cluster sends heartbeats.
const MAX_TIMEOUTS_WITHOUT_STATE: u32 = 30;
