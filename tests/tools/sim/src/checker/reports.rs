//! Compares the results that callers receive with the actual events: membership changes, transfers,
//! and unknown outcomes without a fault.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki::{Change, Member, Membership, NodeId, Role};

use super::{Checker, Invariant, ORIGIN, State};
use crate::options::{Kind, Options};

/// Requests and their results.
#[derive(Default)]
pub(super) struct Reports {
    requests: Vec<Request>,
    /// The observed membership effects, with the index of the membership.
    effects: BTreeMap<Effect, u64>,
    /// `true` if the servers change the members of this group themselves.
    has_own_changes: bool,
    /// `true` if membership changes and transfers are the only disturbances in this run.
    is_undisturbed: bool,
    /// The last time at which a server started, stopped or campaigned.
    disturbed: Duration,
    /// The last time at which each server began to install a snapshot, and the number of
    /// installations. Responses to commands in the snapshot are not available.
    installed: BTreeMap<NodeId, Installations>,
    /// The time at which each server was removed from the membership.
    removed: BTreeMap<NodeId, Duration>,
    /// The time at which each server was informed that it has joined.
    joined: BTreeMap<NodeId, Duration>,
}

#[derive(Default)]
struct Installations {
    last_began: Duration,
    count: u64,
}

#[derive(Default)]
struct Request {
    effects: BTreeSet<Effect>,
    /// If the request states all members, these are the ones that stay.
    staying: Option<BTreeSet<NodeId>>,
    rejected: bool,
}

/// One difference between two memberships.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Effect {
    Added(NodeId),
    Demoted(NodeId),
    Promoted(NodeId),
    Removed(NodeId),
}

/// Identifies a requested membership change.
#[derive(Clone, Copy)]
pub(crate) struct RequestId(usize);

impl Checker {
    /// Records that an operator requests a change.
    pub(crate) fn change_requested(&self, change: &Change) -> RequestId {
        let staying = match change {
            Change::SetTarget(members) => Some(members.iter().map(|member| member.id).collect()),
            _ => None,
        };
        self.requested(effects_of(change), staying)
    }

    /// Records that a server requests to join.
    pub(crate) fn join_requested(&self, id: NodeId) {
        self.requested([Effect::Added(id), Effect::Promoted(id)].into(), None);
    }

    /// Records that an empty server may take the place of this one.
    pub(crate) fn place_claimed(&self, old: NodeId) {
        self.requested([Effect::Removed(old)].into(), None);
    }

    /// Records that a server was informed that it has joined.
    pub(crate) fn join_reported(&self, id: NodeId) {
        let mut state = self.lock();
        let now = state.sim.elapsed();
        state.reports.joined.insert(id, now);
    }

    /// Records that the servers change the members of this group themselves, because it is one of
    /// many.
    pub(crate) fn members_change_themselves(&self) {
        self.lock().reports.has_own_changes = true;
    }

    fn requested(&self, effects: BTreeSet<Effect>, staying: Option<BTreeSet<NodeId>>) -> RequestId {
        let requests = &mut self.lock().reports.requests;
        requests.push(Request { effects, staying, rejected: false });
        RequestId(requests.len() - 1)
    }

    /// Returns whether a server must be a voter at the end: it has joined, and no operator has
    /// requested another role for it.
    pub(crate) fn must_vote(&self, id: NodeId) -> bool {
        let Reports { requests, joined, .. } = &self.lock().reports;
        let may_differ = |request: &Request| {
            request.effects.contains(&Effect::Demoted(id))
                || request.staying.as_ref().is_some_and(|staying| !staying.contains(&id))
        };
        joined.contains_key(&id) && !requests.iter().any(may_differ)
    }

    /// Checks that a change that was reported as successful shows in the returned membership,
    /// `after`, and adds that membership to the known ones.
    pub(crate) fn change_reported(&self, change: &Change, after: &Membership) {
        let has_role = |id, role| after.member(id).is_some_and(|member| member.role == role);
        let is_removed = |id| after.member(id).is_none();
        // `Add` and `SetTarget` return while new voters are still learners. Their effect shows only
        // in the target: the membership that the leader reaches after they have caught up.
        let target = after.target();
        let is_planned =
            |new: &Member| target.member(new.id).is_some_and(|member| member.role == new.role);

        let has_effect = match change {
            Change::Add(new) => is_planned(new),
            Change::Demote(id) => has_role(*id, Role::Learner),
            Change::HoldVersion(held) => after.is_version_held() == *held,
            Change::Promote(id) => has_role(*id, Role::Voter),
            Change::Remove(id) => is_removed(*id),
            Change::RemoveWithWitness(id) => is_removed(*id) && !after.has_witness(),
            Change::RemoveWitness => !after.has_witness(),
            // A learner becomes the third voter in place of the witness.
            Change::ReplaceWitness(id) => has_role(*id, Role::Voter) && !after.has_witness(),
            Change::Replace { old, new } => is_removed(*old) && has_role(new.id, new.role),
            Change::SetAutopilot(config) => after.autopilot() == config,
            Change::SetTarget(members) => {
                target.members().count() == members.len() && members.iter().all(is_planned)
            }
            Change::Update(new) => after
                .member(new.id)
                .is_some_and(|member| member.address == new.address && member.name == new.name),
            // `AddWitness`, `RaiseVersion` and `ReachTarget` are not checked here.
            _ => true,
        };

        let mut state = self.lock();
        state.check(Invariant::ReportedResults, has_effect, || {
            let members: Vec<&Member> = after.members().collect();
            format!("{change:?} was reported as successful, but returned {members:?}")
        });
        state.add_membership(after);
    }

    /// Checks a change that was reported as rejected.
    pub(crate) fn change_rejected(&self, request: RequestId) {
        let mut state = self.lock();
        let Reports { requests, effects, .. } = &mut state.reports;
        let request = &mut requests[request.0];
        request.rejected = true;

        let effects: Vec<Effect> =
            effects.keys().copied().filter(|effect| request.causes(*effect)).collect();
        for effect in effects {
            state.check_effect_was_requested(effect);
        }
    }

    /// Checks a transfer that began in term `since` and was reported as successful.
    pub(crate) fn transfer_reported(&self, since: u64, to: NodeId) {
        let mut state = self.lock();
        let leaders: Vec<_> = state.leaders.range(since..).map(|(&t, &id)| (t, id)).collect();
        let holds = leaders.iter().any(|(_, leader)| *leader == to);
        state.check(Invariant::ReportedResults, holds, || {
            format!(
                "the transfer to {to} was reported as successful, but the leaders since then \
                 were {leaders:?}"
            )
        });
    }

    /// Returns the newest term in which a leader has sent a message.
    pub(crate) fn newest_term(&self) -> u64 {
        self.lock().newest_term()
    }

    /// Returns the leader of the newest term, even if it no longer leads.
    pub(crate) fn newest_leader(&self) -> Option<NodeId> {
        self.lock().leaders.last_key_value().map(|(_, &leader)| leader)
    }

    /// Returns how many backups have replaced the state. A restarted server may repeat all of them.
    pub(crate) fn backup_count(&self) -> u32 {
        u32::try_from(self.lock().backups.len()).unwrap_or(u32::MAX)
    }

    /// Checks a request to server `at` that began at `since` and ended with an unknown outcome.
    pub(crate) fn outcome_unknown(
        &self,
        at: NodeId,
        since: Duration,
        what: impl FnOnce() -> String,
    ) {
        let mut state = self.lock();
        if state.may_be_unknown(at, since) {
            return state.excuse(Invariant::OutcomeKnown, "a fault or a change may be the cause");
        }
        state.check(Invariant::OutcomeKnown, false, || {
            format!("{} at server {at} has an unknown outcome although no server failed", what())
        });
    }

    /// Returns whether a server has begun to install a snapshot since this time.
    pub(crate) fn has_installed_since(&self, id: NodeId, since: Duration) -> bool {
        let state = self.lock();
        state.reports.installed.get(&id).is_some_and(|snapshots| snapshots.last_began >= since)
    }

    /// Records that a server has a fault, also in a run that has no other ones. The outcomes of
    /// requests may be unknown from now on.
    pub(crate) fn fault_began(&self) {
        self.lock().reports.is_undisturbed = false;
    }
}

impl Request {
    fn causes(&self, effect: Effect) -> bool {
        let removes = |id| self.staying.as_ref().is_some_and(|staying| !staying.contains(&id));
        self.effects.contains(&effect) || matches!(effect, Effect::Removed(id) if removes(id))
    }
}

impl Reports {
    pub(super) fn new(options: &Options) -> Self {
        let is_harmless =
            |kind: &Kind| matches!(kind, Kind::Membership | Kind::Overload | Kind::Transfer);
        let lossless = [options.loss_ppm, options.misdelivery_ppm, options.flips_ppm] == [0; 3];
        // A server that applies commands slowly may miss the deadline of a request.
        let fast = options.read_us <= 2_000 && options.snapshot_ms <= 100;
        // With one entry in each append, a follower falls behind while the clients are busy.
        let followers_keep_up = options.bytes_per_second == 0 && options.append_bytes > 1;

        let is_undisturbed = lossless
            && fast
            && options.keeps_responses()
            && options.keeps_messages()
            && followers_keep_up
            && !options.witness
            && options.kinds.iter().all(is_harmless);
        Self { is_undisturbed, ..Self::default() }
    }
}

impl State {
    /// Returns whether a request to server `at` that began at `since` may end with an unknown
    /// outcome. "Weaker consistency" in Guarantees permits it, but it must have a cause.
    fn may_be_unknown(&self, at: NodeId, since: Duration) -> bool {
        let Reports { is_undisturbed, disturbed, installed, joined, removed, .. } = &self.reports;
        let pause = 2 * self.election_timeout;
        let founder = self.memberships.get(&ORIGIN.index).is_some_and(|m| m.member(at).is_some());
        let has_joined = joined.get(&at).is_some_and(|&joined| joined <= since);
        if !is_undisturbed || since <= *disturbed + pause || (!has_joined && !founder) {
            return true;
        }

        // A removed server receives no results of its earlier requests.
        if removed.get(&at).is_some_and(|&removed| since <= removed + pause) {
            return true;
        }

        // `join` returns when a server can serve, so its first snapshot is no reason.
        let ignored = if has_joined { 1 } else { 0 };
        installed
            .get(&at)
            .is_some_and(|snapshots| snapshots.last_began >= since && snapshots.count > ignored)
    }

    /// Records that a server begins to install a snapshot.
    pub(super) fn snapshot_started(&mut self, id: NodeId) {
        let installations = self.reports.installed.entry(id).or_default();
        installations.last_began = self.sim.elapsed();
        installations.count += 1;
    }

    /// Records that a server starts, stops or campaigns. Requests may fail for some time after
    /// that.
    pub(super) fn disturbed(&mut self) {
        self.reports.disturbed = self.sim.elapsed();
    }

    /// Checks that each difference between two memberships was requested, and that this request was
    /// not reported as rejected.
    pub(super) fn check_changes_were_requested(&mut self, before: &Membership, after: &Membership) {
        if before.index() == 0 {
            return;
        }

        for effect in effects_between(before, after) {
            if let Effect::Removed(id) = effect {
                self.reports.removed.insert(id, self.sim.elapsed());
                if self.may_be_by_autopilot(id, before) {
                    if !self.was_requested(effect) {
                        self.check_removal_by_autopilot(id, before, after);
                    }

                    // The decision of autopilot counts as a request.
                    let request = Request { effects: [effect].into(), ..Request::default() };
                    self.reports.requests.push(request);
                }
            }

            self.reports.effects.insert(effect, after.index());
            self.check_effect_was_requested(effect);
        }
    }

    /// Returns whether a request that was not rejected causes this effect.
    fn was_requested(&self, effect: Effect) -> bool {
        let mut requests = self.reports.requests.iter();
        requests.any(|request| !request.rejected && request.causes(effect))
    }

    fn check_effect_was_requested(&mut self, effect: Effect) {
        let Some(&index) = self.reports.effects.get(&effect) else { return };
        let holds = self.reports.has_own_changes || self.was_requested(effect);
        self.check(Invariant::ReportedResults, holds, || {
            format!(
                "{effect:?} took effect in the membership at {index}, but every such request was \
                 rejected"
            )
        });
    }
}

/// Returns the added and removed members, and the changes of roles. Each server changes the rest of
/// its entry itself.
fn effects_between(before: &Membership, after: &Membership) -> BTreeSet<Effect> {
    let mut effects = BTreeSet::new();
    for member in after.members() {
        let effect = match before.member(member.id) {
            None => Effect::Added(member.id),
            Some(old) if old.role == member.role => continue,
            Some(_) if member.role == Role::Voter => Effect::Promoted(member.id),
            Some(_) => Effect::Demoted(member.id),
        };
        effects.insert(effect);
    }

    let removed = before.members().filter(|member| after.member(member.id).is_none());
    effects.extend(removed.map(|member| Effect::Removed(member.id)));
    effects
}

/// Returns the effects that a change can have.
fn effects_of(change: &Change) -> BTreeSet<Effect> {
    use Effect::{Added, Demoted, Promoted, Removed};
    match change {
        Change::Add(new) => [Added(new.id), Promoted(new.id)].into(),
        Change::Demote(id) => [Demoted(*id)].into(),
        Change::Promote(id) | Change::ReplaceWitness(id) => [Promoted(*id)].into(),
        Change::Remove(id) | Change::RemoveWithWitness(id) => [Removed(*id)].into(),
        Change::Replace { old, new } => {
            // The new server may already be a member with another role.
            [Removed(*old), Added(new.id), Promoted(new.id), Demoted(new.id)].into()
        }
        Change::SetTarget(members) => {
            let ids = members.iter().map(|member| member.id);
            ids.flat_map(|id| [Added(id), Promoted(id), Demoted(id)]).collect()
        }
        _ => BTreeSet::new(),
    }
}
