//! Membership changes. Callers and joining servers (`admission.rs`, `joiners.rs`) request them, and
//! in each tick also `autopilot.rs` and `own_entry.rs`. The leader plans a change with the rules in
//! `src/membership`, proposes it through the core, and keeps its caller in `changes.rs`. The caller
//! receives the result after the commit is durable, when the status contains the new membership.
//! After a change of the voters, a majority of the new ones must also confirm it. `moved.rs` finds
//! members with another address, and `replacements.rs` replaces voters that have lost their data.

mod admission;
mod autopilot;
mod changes;
mod joiners;
mod moved;
mod own_entry;
mod replacements;

use self::admission::JoinAdmission;
use self::autopilot::{Autopilot, duration_of_ticks};
use self::changes::MembershipChanges;
use self::moved::{Location, locate};
use self::own_entry::{OwnEntry, wanted_entry};
use self::replacements::PendingReplacements;
use super::context::NodeContext;
use super::messages::{ChangeRequest, Completion, Next, Responder};
use super::peers::replies::change_result;
use super::report::reporter::Source;
use crate::core::{ChangeOutcome, MemberProgress};
use crate::error::{NoLeader, StopReason};
use crate::membership::MembershipError::{AddressTaken, NameTaken};
use crate::membership::{Change, ChangeOptions, ChangeRecord, Intent, Membership, MembershipError};
use crate::results::event::EventKind;
use crate::results::status::Progress;
use crate::transport::RequestBody;

pub(super) struct Members {
    pub(super) admission: JoinAdmission,
    pub(super) autopilot: Autopilot,
    pub(super) replacements: PendingReplacements,
    changes: MembershipChanges,
    own_entry: OwnEntry,
}

impl Members {
    pub(super) fn new(node: &NodeContext) -> Self {
        Self {
            admission: JoinAdmission::new(node.now),
            autopilot: Autopilot::default(),
            replacements: PendingReplacements::default(),
            changes: MembershipChanges::default(),
            own_entry: OwnEntry::new(node.now),
        }
    }

    /// Changes the membership, on this server or through the leader. Without a leader, the handle
    /// retries until its deadline.
    pub(super) fn request_change(
        &mut self,
        node: &mut NodeContext,
        request: ChangeRequest,
    ) -> Next {
        if node.core.is_leader() {
            return self.change(node, request);
        }
        let ChangeRequest { intent, options, responder, deadline } = request;
        // Only a leader has other intents, and its successor decides for itself.
        let Intent::Plain(change) = intent else { return Next::Nothing };
        let body = RequestBody::Change { change, options };
        node.call_leader(body, change_result, responder, deadline);
        Next::Nothing
    }

    /// Changes the membership. A leader that is to be removed transfers its leadership first.
    pub(super) fn change(&mut self, node: &mut NodeContext, request: ChangeRequest) -> Next {
        if !node.core.can_serve() {
            return request.reject(NoLeader::default());
        }
        if self.changes.is_pending() || !node.is_membership_published() {
            return request.reject(MembershipError::InProgress);
        }
        if is_repeated_removal(&request, node.core.membership())
            && !node.core.is_membership_confirmed()
        {
            self.changes.postpone(request.responder, request.deadline);
            return Next::Nothing;
        }
        let mut planned = node.core.plan_change(&request.intent, request.options);
        // A leader exchanges its witness by rules of its own.
        let is_guarded =
            !request.options.is_forced && !matches!(request.intent, Intent::Witness(_));
        if is_guarded && let Ok(Some(record)) = &planned {
            planned = node.core.check_evidence(&record.after).and(planned);
        }
        if request.options.is_preview {
            let now = node.core.membership();
            let result = planned.map(|record| match record {
                Some(record) => record.after.with_index_of(now),
                None => now.clone(),
            });
            let completion = Completion::change(request.responder, result);
            return Next::Confirm(completion, request.deadline);
        }
        match planned {
            Ok(Some(record)) if !record.after.is_voter(node.env.id) => {
                Next::Leave(request, Box::new(record.after))
            }
            planned => self.propose_change(node, request, planned),
        }
    }

    /// Proposes the removal or demotion of this leader, because no other server can take over.
    pub(super) fn propose_leaving(
        &mut self,
        node: &mut NodeContext,
        request: ChangeRequest,
    ) -> Next {
        let planned = node.core.plan_change(&request.intent, request.options);
        self.propose_change(node, request, planned)
    }

    /// Proposes a change that the core has just planned.
    fn propose_change(
        &mut self,
        node: &mut NodeContext,
        request: ChangeRequest,
        mut planned: Result<Option<ChangeRecord>, MembershipError>,
    ) -> Next {
        let ChangeRequest { mut intent, options, responder, deadline } = request;
        if self.changes.is_pending() {
            planned = Err(MembershipError::InProgress);
        }
        if let Intent::Plain(Change::Update(member)) = &intent
            && let Err(AddressTaken { id: holder, .. } | NameTaken { id: holder, .. }) = planned
        {
            match locate(node, holder) {
                Location::Known => {}
                Location::Moved => {
                    intent = Intent::Exchange { member: member.clone(), moved: holder };
                    planned = node.core.plan_change(&intent, options);
                }
                Location::Unknown => planned = Err(MembershipError::InProgress),
            }
        }
        let now = node.core.membership();
        let changes_voters =
            matches!(&planned, Ok(Some(record)) if !now.has_voters_of(&record.after));
        let proposed = planned
            .and_then(|record| record.map(|record| node.core.handle_change(&record)).transpose());
        let result = match proposed {
            Ok(Some(_)) => {
                announcement(&intent).into_iter().for_each(|event| node.shared.record(event));
                // After a forced change, a majority may not respond for a long time.
                let needs_confirmation = changes_voters && !options.is_forced;
                self.changes.start(responder, deadline, needs_confirmation);
                return Next::Nothing;
            }
            // The change has no effect.
            Ok(None) => Ok(node.core.membership().clone()),
            Err(error) => Err(error),
        };
        if matches!(responder, Responder::None) {
            // This leader itself has made the change, and repeats it.
            self.changes.warn_if_rejected(&intent, result.err());
            return Next::Nothing;
        }
        Next::Confirm(Completion::change(responder, result), deadline)
    }

    /// Responds to the callers whose membership changes were committed or lost.
    pub(super) fn finish_changes(&mut self, node: &mut NodeContext, outcomes: Vec<ChangeOutcome>) {
        if node.reporter.has_membership_changed(&node.core) {
            let before = node.shared.with_state(|state| state.membership.clone());
            node.network.peers.remember_former_members(&before, node.core.membership());
        }
        if !outcomes.is_empty() {
            // When the callers receive their results, the status contains the new membership.
            node.publish();
        }
        node.complete_all(
            outcomes.into_iter().filter_map(|outcome| self.changes.complete(outcome)),
        );
        node.complete_all(self.changes.take_confirmed(node));
    }

    pub(super) fn expire(&mut self, node: &mut NodeContext) {
        self.admission.expire(node);
        for (old, probe) in self.replacements.tick(node) {
            node.send_probes(probe, |member| member.id != old);
        }
        node.report_lost_disks(Source::Members, self.replacements.lost_disks(node));
        node.complete_all(self.changes.expire(node.now));
    }

    pub(super) fn fail_all(&mut self, reason: &StopReason) {
        self.changes.fail_all(reason);
    }

    /// Makes a change that the leader itself has decided on.
    fn change_as_leader(&mut self, node: &mut NodeContext, change: Change) -> Next {
        let intent = match change {
            Change::Remove(_) | Change::Replace { .. } => Intent::RemoveFailed(change),
            _ => Intent::Plain(change),
        };
        self.change_without_caller(node, intent)
    }

    fn change_without_caller(&mut self, node: &mut NodeContext, intent: Intent) -> Next {
        let deadline = node.now + node.env.config.request_timeout;
        self.change(node, ChangeRequest::of_leader(intent, deadline))
    }

    /// Promotes learners that have caught up, and removes servers that have failed.
    pub(super) fn run_autopilot(&mut self, node: &mut NodeContext) -> Next {
        match self.autopilot.next_change(node) {
            Some(change) if !self.is_changing() => self.change_as_leader(node, change),
            _ => Next::Nothing,
        }
    }

    /// Raises the active version of the cluster if all members support a newer one.
    pub(super) fn raise_version(&mut self, node: &mut NodeContext) -> Next {
        match can_raise_version(node) {
            true => self.change_as_leader(node, Change::RaiseVersion),
            false => Next::Nothing,
        }
    }

    /// Updates the name, address, metadata and version of this server in the membership.
    pub(super) fn update_own_entry(&mut self, node: &mut NodeContext) -> Next {
        let next = self.own_entry.next_change(node);
        let Some((change, responder)) = next else { return Next::Nothing };
        let deadline = node.now + node.env.config.election_timeout;
        let (intent, options) = (Intent::Plain(change), ChangeOptions::default());
        self.request_change(node, ChangeRequest { intent, options, responder, deadline })
    }

    /// Returns the progress of all members, except that of snapshots. Only the leader knows it.
    pub(super) fn progress(&mut self, node: &NodeContext) -> Vec<Progress> {
        if !node.core.is_leader() {
            return Vec::new();
        }
        self.autopilot.observe(node);
        let members = node.core.membership().all_members();
        let known = members.filter_map(|member| {
            let raft_id = member.id.to_raft();
            let MemberProgress { matched, receives_snapshot: snapshot, .. } =
                node.core.progress(raft_id)?;
            let (health, unchanged_for) = self.autopilot.health(member.id);
            Some(Progress {
                id: member.id,
                matched,
                matched_term: node.core.term_of(matched),
                recently_active: node.core.health().is_heard(raft_id),
                silent_for: duration_of_ticks(
                    node.env.config.tick,
                    node.core.health().unheard_ticks(raft_id),
                ),
                health,
                unchanged_for,
                snapshot,
                sent_bytes: 0,
                snapshot_bytes: 0,
            })
        });
        known.collect()
    }

    pub(super) fn is_changing(&self) -> bool {
        self.changes.is_pending()
    }

    pub(super) fn is_busy(&self, node: &NodeContext) -> bool {
        self.is_changing()
            || self.admission.is_contacting()
            || wanted_entry(&node.core, &node.env).is_some()
    }

    /// Returns whether this leader will change the membership without a call.
    pub(super) fn has_duties(node: &NodeContext) -> bool {
        let membership = node.core.membership();
        // A change that waits for a failed server continues when the server returns.
        let has_change = !membership.leaving.is_empty()
            || membership.staging.iter().any(|id| !membership.is_standby(*id));
        let is_blocked = membership.staging.iter().any(|id| node.has_failed(*id));
        let will_remove = membership.autopilot.cleanup_dead_servers
            && membership.members().any(|member| node.has_failed(member.id));
        can_raise_version(node) || has_change && !is_blocked || will_remove
    }
}

/// Returns the event with which the leader explains a change that no operator has requested.
fn announcement(intent: &Intent) -> Option<EventKind> {
    match intent {
        Intent::Exchange { member, moved } => {
            Some(EventKind::MembersExchanged { member: member.id, other: *moved })
        }
        Intent::RemoveFailed(_) | Intent::Vacate(_) => {
            intent.removed().map(|id| EventKind::RemovingFailedServer { id })
        }
        Intent::Plain(_) | Intent::Witness(_) => None,
    }
}

fn can_raise_version(node: &NodeContext) -> bool {
    let membership = node.core.membership();
    let host = node.env.host.as_ref();
    let is_held = membership.is_version_held() || host.is_some_and(|host| host.is_version_held());
    node.core.can_serve() && !is_held && membership.supported_version() != membership.version()
}

/// Returns whether a caller removes a server again. It may delete the server after the response.
fn is_repeated_removal(request: &ChangeRequest, membership: &Membership) -> bool {
    let Some(id) = request.intent.removed() else { return false };
    let has_caller = !matches!(request.responder, Responder::None);
    has_caller && !request.options.is_forced && membership.removal(id).is_some()
}
