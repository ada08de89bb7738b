//! Membership changes. Callers and joining servers (`admission.rs`, `joiners.rs`) request them, and
//! in each tick also `autopilot.rs` and `own_entry.rs`. The leader plans a change with the rules in
//! `src/membership`, proposes it through the core, and keeps its caller in `changes.rs`. The caller
//! receives the result after the commit is durable, when the status contains the new membership.
//! After a change of the voters, a majority of the new ones must also confirm it.
//! `moved.rs` finds members with another address.

pub(super) mod admission;
pub(super) mod autopilot;
pub(super) mod changes;
mod joiners;
mod moved;
pub(super) mod own_entry;

use self::autopilot::time;
use self::moved::Location;
use super::Driver;
use super::leadership::transfer::best_target;
use super::messages::{ChangeRequest, Completion, ProgressResult, Purpose, RequestKind, Responder};
use crate::common::id::NodeId;
use crate::error::{NoLeader, Removed};
use crate::membership::{Change, ChangeOptions, ChangeRecord, Membership, MembershipError};
use crate::results::event::EventKind;
use crate::results::status::Progress;
use crate::transport::RequestBody;

impl Driver {
    /// Changes the membership, on this server or through the leader. Without a leader, the handle
    /// retries until its deadline.
    pub(super) fn request_change(&mut self, request: ChangeRequest) {
        if self.core.is_leader() {
            return self.change(request);
        }
        let ChangeRequest { change, options, responder, deadline } = request;
        let body = RequestBody::Change { change, options };
        self.send_to_leader(body, RequestKind::Change(responder), deadline);
    }

    /// Changes the membership. A leader that is to be removed transfers its leadership first.
    pub(super) fn change(&mut self, request: ChangeRequest) {
        if !self.core.can_serve() {
            return self.respond(request.responder, Err(NoLeader::default().into()));
        }
        if self.changes.is_pending() || !self.is_membership_published() {
            return self.respond(request.responder, Err(MembershipError::InProgress));
        }
        if is_repeated_removal(&request, self.core.membership())
            && !self.core.is_membership_confirmed()
        {
            return self.changes.postpone(request.responder, request.deadline);
        }
        let planned = self.core.plan_change(&request.change, request.options);
        if request.options.is_preview {
            let now = self.core.membership();
            let result = planned.map(|record| match record {
                Some(record) => record.after.with_index_of(now),
                None => now.clone(),
            });
            let completion = Completion::change(request.responder, result);
            return self.complete_when_confirmed(completion, request.deadline);
        }
        if !self.transfer.is_pending()
            && let Ok(Some(record)) = &planned
            && !record.after.is_voter(self.env.id)
            && let Some(target) = best_target(&self.core, self.env.id, &record.after)
        {
            let deadline = request.deadline;
            return self.start_transfer(target, Purpose::Change(request), deadline);
        }
        self.propose_change(request, planned);
    }

    /// Proposes a change that the core has just planned.
    pub(super) fn propose_change(
        &mut self,
        request: ChangeRequest,
        mut planned: Result<Option<ChangeRecord>, MembershipError>,
    ) {
        let ChangeRequest { change, options, responder, deadline } = request;
        let mut exchanged = None;
        if self.changes.is_pending() {
            planned = Err(MembershipError::InProgress);
        }
        if let (Change::Update(_), Err(error)) = (&change, &planned)
            && let Some(holder) = holder_of(error)
        {
            match self.locate(holder) {
                Location::Known => {}
                Location::Moved => {
                    exchanged = Some(holder);
                    let options = ChangeOptions { moved: exchanged, ..options };
                    planned = self.core.plan_change(&change, options);
                }
                Location::Unknown => planned = Err(MembershipError::InProgress),
            }
        }
        let changes_voters = planned.as_ref().is_ok_and(|record| {
            record
                .as_ref()
                .is_some_and(|record| !self.core.membership().has_voters_of(&record.after))
        });
        let proposed = planned
            .and_then(|record| record.map(|record| self.core.handle_change(&record)).transpose());
        let result = match proposed {
            Ok(Some(_)) => {
                match (&change, exchanged) {
                    (Change::Update(member), Some(other)) => {
                        let member = member.id;
                        self.shared.record(EventKind::MembersExchanged { member, other });
                    }
                    (Change::Remove(id) | Change::Replace { old: id, .. }, _)
                        if matches!(responder, Responder::None) =>
                    {
                        self.shared.record(EventKind::RemovingFailedServer { id: *id });
                    }
                    _ => {}
                }
                // After a forced change, a majority may not respond for a long time.
                let needs_confirmation = changes_voters && !options.is_forced;
                return self.changes.start(responder, deadline, needs_confirmation);
            }
            // The change has no effect.
            Ok(None) => Ok(self.core.membership().clone()),
            Err(error) => Err(error),
        };
        match (&responder, result) {
            // This leader itself has made the change, and repeats it.
            (Responder::None, result) => self.changes.warn_if_rejected(&change, result.err()),
            (_, result) => {
                self.complete_when_confirmed(Completion::change(responder, result), deadline);
            }
        }
    }

    /// Returns whether the status contains the current membership. Until then, no response may
    /// depend on it: an operator who learns that a server was removed may delete that server.
    pub(super) fn is_membership_published(&self) -> bool {
        let published = self.shared.status.get(|status| status.membership.index());
        published == self.core.membership().index()
    }

    /// Responds to the callers whose membership changes were committed or lost.
    pub(super) fn finish_changes(&mut self) {
        let outcomes = std::mem::take(&mut self.core.output().changes);
        if self.reporter.has_membership_changed(&self.core) {
            let before = self.shared.status.get(|status| status.membership.clone());
            self.network.peers.remember_former_members(&before, self.core.membership());
        }
        if !outcomes.is_empty() {
            // When the callers receive their results, the status contains the new membership.
            self.publish();
        }
        for outcome in outcomes {
            if let Some(completion) = self.changes.complete(outcome) {
                self.complete(completion);
            }
        }
        if let Some(completion) =
            self.changes.take_confirmed(self.now, &self.core, &self.env.config)
        {
            self.complete(completion);
        }
    }

    /// Makes a change that the leader itself has decided on.
    fn change_as_leader(&mut self, change: Change) {
        let is_by_autopilot = matches!(change, Change::Remove(_) | Change::Replace { .. });
        self.change(ChangeRequest {
            change,
            options: ChangeOptions { is_by_autopilot, ..ChangeOptions::default() },
            responder: Responder::None,
            deadline: self.now + self.env.config.request_timeout,
        });
    }

    /// Promotes learners that have caught up, and removes servers that have failed.
    pub(super) fn maintain_members(&mut self) {
        let change = self.autopilot.next_change(self.now, &self.core, &self.env.config);
        if let Some(change) = change.filter(|_| !self.changes.is_pending()) {
            self.change_as_leader(change);
        }
    }

    /// Raises the active version of the cluster if all members support a newer one.
    pub(super) fn raise_version(&mut self) {
        if self.can_raise_version() {
            self.change_as_leader(Change::RaiseVersion);
        }
    }

    pub(super) fn can_raise_version(&self) -> bool {
        let membership = self.core.membership();
        let host = self.env.host.as_ref();
        let is_held =
            membership.is_version_held() || host.is_some_and(|host| host.is_version_held());
        self.core.can_serve() && !is_held && membership.supported_version() != membership.version()
    }

    /// Updates the name, address, metadata and version of this server in the membership.
    pub(super) fn update_own_entry(&mut self) {
        let (env, is_full_host) = (&self.env, self.is_full_host());
        let next =
            self.own_entry.next_change(self.now, &self.core, env, is_full_host, &self.shared);
        let Some((change, responder)) = next else { return };
        let deadline = self.now + self.env.config.election_timeout;
        let options = ChangeOptions::default();
        self.request_change(ChangeRequest { change, options, responder, deadline });
    }

    /// Rejects the commands and reads of callers in this process, because the cluster has removed
    /// this server.
    pub(super) fn reject_pending(&mut self, removed: Removed) {
        self.commands.reject_queued(removed);
        for completion in self.leadership_checks.reject_local(removed) {
            self.complete(completion);
        }
    }

    /// Returns the progress of all members. Only the leader knows it.
    pub(super) fn request_progress(&mut self, responder: Responder<ProgressResult>) {
        if self.core.can_serve() {
            return responder.respond_locally(Ok(self.progress()));
        }
        let deadline = self.now + self.env.config.election_timeout;
        self.send_to_leader(RequestBody::Progress, RequestKind::Progress(responder), deadline);
    }

    pub(super) fn progress(&mut self) -> Vec<Progress> {
        if !self.core.is_leader() {
            return Vec::new();
        }
        self.autopilot.observe(&self.core, &self.env.config);
        let members = self.core.membership().all_members();
        let known = members.filter_map(|member| {
            let raft_id = member.id.raft_id();
            let (matched, recently_active, snapshot) = self.core.progress(raft_id)?;
            let (sent_bytes, snapshot_bytes) = self.snapshot_transfers.progress(raft_id);
            let (health, unchanged_for) = self.autopilot.health(member.id);
            Some(Progress {
                id: member.id,
                matched,
                matched_term: self.core.term_of(matched),
                recently_active,
                silent_for: time(self.env.config.tick, self.core.silent_ticks(raft_id)),
                health,
                unchanged_for,
                snapshot,
                sent_bytes,
                snapshot_bytes,
            })
        });
        known.collect()
    }
}

/// Returns whether a caller removes a server again. It may delete the server after the response.
fn is_repeated_removal(request: &ChangeRequest, membership: &Membership) -> bool {
    let (Change::Remove(id) | Change::Replace { old: id, .. }) = request.change else {
        return false;
    };
    let has_caller = !matches!(request.responder, Responder::None);
    has_caller && !request.options.is_forced && membership.removal(id).is_some()
}

/// Returns the member that already has the address or the name of another one.
fn holder_of(error: &MembershipError) -> Option<NodeId> {
    match error {
        MembershipError::AddressTaken { id, .. } | MembershipError::NameTaken { id, .. } => {
            Some(*id)
        }
        _ => None,
    }
}
