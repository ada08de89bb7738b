//! The status of the cluster and all changes of its members, for the console and for scripts.

use std::ops::Range;
use std::time::{Duration, Instant};

use http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::auth::Permission;
use super::call::ApiReply;
use super::contacts::PeerContacts;
use super::nomad::ApiError;
use super::timestamp::rfc3339;
use super::{OperatorApi, comparison, leader_address};
use crate::common::error_chain::Chain;
use crate::common::id::{InvalidId, NodeId};
use crate::http::Body;
use crate::membership::{
    Change, LostDisk, LostDiskStep, Member, Membership, MembershipError, Role, WitnessStatus,
};
use crate::results::event::Event;
use crate::results::status::{Health, Progress, RestoreStep, Status};
use crate::results::wire::ErrorClass;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct ChangeRequest {
    change: RequestedChange,
    /// Only returns the result that the change would have.
    #[serde(default)]
    dry_run: bool,
    /// Rejects the request if the membership has another index.
    index: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
enum RequestedChange {
    AddWitness,
    Demote(Id),
    HoldVersion(bool),
    Promote(Id),
    Remove(Id),
    RemoveWithWitness(Id),
    RemoveWitness,
    ReplaceWitness(Id),
    #[serde(rename_all = "PascalCase")]
    Replace {
        old: Id,
        new: Id,
    },
    #[serde(rename_all = "PascalCase")]
    SetAddress {
        server: Id,
        address: String,
    },
    #[serde(rename_all = "PascalCase")]
    SetTarget {
        voters: Vec<Id>,
        #[serde(default)]
        learners: Vec<Id>,
    },
}

#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
struct Id(NodeId);

impl TryFrom<String> for Id {
    type Error = InvalidId;

    fn try_from(text: String) -> Result<Self, InvalidId> {
        text.parse().map(Self)
    }
}

impl RequestedChange {
    /// Converts the request to a membership change. The servers that it names must be members.
    fn resolve(self, membership: &Membership) -> Result<Change, MembershipError> {
        let find =
            |Id(id): Id| membership.member(id).cloned().ok_or(MembershipError::NotFound { id });
        let with_role = |id: Id, role| find(id).map(|member| Member { role, ..member });

        Ok(match self {
            Self::AddWitness => Change::AddWitness,
            Self::RemoveWithWitness(id) => Change::RemoveWithWitness(id.0),
            Self::RemoveWitness => Change::RemoveWitness,
            Self::ReplaceWitness(id) => Change::ReplaceWitness(id.0),
            Self::Demote(id) => Change::Demote(id.0),
            Self::HoldVersion(held) => Change::HoldVersion(held),
            Self::Promote(id) => Change::Promote(id.0),
            Self::Remove(id) => Change::Remove(id.0),
            Self::Replace { old, new } => {
                // The new server is a voter if either of the two is one.
                let role = find(old)?.role.max(find(new)?.role);
                Change::Replace { old: old.0, new: with_role(new, role)? }
            }
            Self::SetAddress { server, address } => {
                Change::Update(Member { address, ..find(server)? })
            }
            Self::SetTarget { voters, learners } => {
                let voters = voters.into_iter().map(|id| with_role(id, Role::Voter));
                let learners = learners.into_iter().map(|id| with_role(id, Role::Learner));
                Change::SetTarget(voters.chain(learners).collect::<Result<_, _>>()?)
            }
        })
    }
}

impl OperatorApi {
    /// Returns the state of the cluster, as far as this server knows it, and what `token` permits.
    pub(super) async fn cluster_status(&self, token: Option<&str>, deadline: Instant) -> ApiReply {
        // Read the commit index first, not from `status` below. The leader keeps committing while
        // `contacts` is collected, so against a later index the members would seem to lag.
        let commit = self.raft.status().commit;
        let contacts = self.contacts_with_health(deadline).await;
        let status = self.status();
        let servers = self.server_states(&status, &contacts, commit);
        let health = status.health();
        let counters = status.counters;
        let comparison =
            status.comparison.as_ref().map(|last| comparison::describe(last, &status.membership));

        let mut reply = json!({
            "ActiveKontikiVersion": status.membership.version().kontiki,
            "ActiveVersion": status.membership.version().application,
            "AppliedIndex": status.applied,
            "Cluster": status.cluster.to_string(),
            "CommitIndex": commit,
            "CommitMs": milliseconds(counters.commit_time),
            "Commits": counters.commits,
            "Comparison": comparison,
            "EntriesApplied": counters.entries_applied,
            "Events": self.events(),
            "HasWitness": status.membership.has_witness(),
            "Health": health.to_string(),
            "ID": status.id.to_string(),
            "Index": status.membership.index(),
            "Joint": status.membership.is_joint(),
            "LastIndex": status.last.index,
            "LeaderAddress": leader_address(&status),
            "LogWriteMs": milliseconds(counters.log_write_time),
            "LogWrites": counters.log_writes,
            "LostDisks": status.lost_disks.iter().map(lost_disk).collect::<Vec<_>>(),
            "MajorityLost": contacts.is_majority_lost(&status),
            "Ready": health == Health::Ready,
            "Servers": servers,
            "SnapshotError": status.snapshot_error,
            "SnapshotIndex": status.snapshot.index,
            "Term": status.term,
            "TransportError": status.transport_error,
            "ToleratedFailures": contacts.tolerated_failures(self, &status.membership),
            "VersionHeld": status.membership.is_version_held(),
            "Witness": witness(&status),
            "Outage": contacts.outage(self, &status),
            "MigrationError": status.migration_error,
            "PendingMigration": status.pending_migration,
            "PendingExpiry": status.pending_expiry,
            "BusyWith": status.busy_with,
            "Overloaded": status.is_overloaded,
        });

        // The console offers only the actions that can succeed.
        reply["MayManage"] = self.authorizer.allows(token, Permission::Management).into();
        reply["MaySaveBackup"] = self.authorizer.allows(token, Permission::SnapshotSave).into();
        reply["Removed"] = status.removed.is_some().into();
        reply["Restore"] = status.restore.map(restore).into();
        if self.groups.is_some() {
            reply["HasGroups"] = true.into();
        }
        ApiReply::Json(reply)
    }

    /// Describes each member for the status response: its replication lag and its health.
    ///
    /// `commit` is the commit index of this server. `contacts` has the progress of all members as
    /// the leader has reported it, or no progress if the leader did not respond.
    fn server_states(&self, status: &Status, contacts: &PeerContacts, commit: u64) -> Vec<Value> {
        let transport_peers = self.raft.transport_stats().peers;
        // The lag is measured against this index, which is normally `commit`.
        let expected_index = lag_reference(status, contacts, commit);

        let mut servers = Vec::new();
        for member in status.membership.members() {
            let is_leader = status.leader == Some(member.id);
            let mut description = server(member, &status.membership);
            description["KontikiVersion"] = member.version.kontiki.into();
            description["Leader"] = is_leader.into();

            description["MatchedIndex"] = matched_index(member.id, status, contacts).into();
            description["MissingEntries"] =
                missing_entries(member.id, status, contacts, expected_index).into();

            // Report the health of the member. `responds` is `None` if that is unknown. The last
            // round-trip time is omitted only if the member is known to be silent.
            let progress = contacts.progress_of(member.id);
            let responds = contacts.responds(member.id);
            let is_silent = responds == Some(false);
            let round_trip = match transport_peers.iter().find(|peer| peer.id == Some(member.id)) {
                Some(peer) if !is_silent => peer.round_trip,
                _ => None,
            };
            description["HasCorruptFiles"] = contacts.has_corrupt_files(self, member.id).into();
            description["Problem"] = contacts.problem(member.id).into();
            description["Responds"] = responds.into();
            description["SilentMs"] =
                progress.map(|progress| milliseconds(progress.silent_for)).into();
            description["RoundTripMs"] = round_trip.map(milliseconds).into();
            description["Snapshot"] = progress.and_then(snapshot_transfer).into();

            servers.push(description);
        }
        servers
    }

    /// Returns the latest events of this server, newest first.
    fn events(&self) -> Vec<Value> {
        let mut receiver = self.raft.events();
        let events: Vec<Event> = std::iter::from_fn(|| receiver.try_next()).collect();

        let describe = |event: &Event| {
            let time = rfc3339(event.at);
            let text = self.with_names(event.to_string());
            json!({ "Number": event.number, "Text": text, "Time": time })
        };
        events.iter().rev().take(MAX_EVENTS).map(describe).collect()
    }

    /// Changes the members, or returns a preview.
    pub(super) async fn change_members(&self, body: Body) -> Result<ApiReply, ApiError> {
        let request: ChangeRequest = read_change(body).await?;
        // Start a new timeout, because a slow client may have used up the first one.
        let deadline = self.deadline();

        let changed = self.apply_request(request, deadline).await;
        let membership = changed.map_err(|error| self.with_names_in(rejected(&error)))?;

        let contacts = self.contacts_with_health(deadline).await;
        let servers: Vec<Value> =
            membership.members().map(|member| server(member, &membership)).collect();
        Ok(ApiReply::Json(json!({
            "Index": membership.index(),
            "Servers": servers,
            "ToleratedFailures": contacts.tolerated_failures(self, &membership.target()),
            "VersionHeld": membership.is_version_held(),
        })))
    }

    /// Makes or previews the requested change, and returns the resulting membership.
    ///
    /// With `request.index`, the change is a compare-and-swap: it is rejected unless the current
    /// membership has that log index.
    async fn apply_request(
        &self,
        request: ChangeRequest,
        deadline: Instant,
    ) -> Result<Membership, MembershipError> {
        let membership = self.raft.status().membership;
        let change = match request.change.resolve(&membership) {
            Ok(change) => change,
            // The request names a server that was removed earlier. An operator who reads "not
            // found" may delete that server, so first wait until a quorum knows of the removal.
            Err(error @ MembershipError::NotFound { id }) if membership.removal(id).is_some() => {
                self.confirm_removals(deadline).await?;
                return Err(error);
            }
            Err(error) => return Err(error),
        };

        if request.dry_run {
            return self.preview_change(change, request.index, deadline).await;
        }

        let removed_server = change.removed();
        let changing = async {
            match request.index {
                Some(index) => self.raft.change_membership_from(index, change).await,
                None => self.raft.change_membership(change).await,
            }
        };
        if let Some(result) = self.raft.until(deadline, changing).await {
            return result;
        }

        // The request has timed out, but the change may still take effect: its outcome is
        // `Unknown`. A removal that this server already sees is `Unconfirmed` instead.
        match removed_server {
            Some(id) => Err(self.removal_timed_out(id)),
            None => Err(MembershipError::Unknown),
        }
    }

    /// Returns the membership that `change` would produce, without changing anything.
    async fn preview_change(
        &self,
        change: Change,
        expected_index: Option<u64>,
        deadline: Instant,
    ) -> Result<Membership, MembershipError> {
        let preview = self.raft.preview_membership_change(change);
        let Some(result) = self.raft.until(deadline, preview).await else {
            return Err(MembershipError::InProgress);
        };
        let membership = result?;

        if expected_index.is_some_and(|index| index != membership.index()) {
            return Err(MembershipError::Superseded { now: membership.index() });
        }
        Ok(membership)
    }
}

/// Reads and parses the body of a request that changes something.
pub(super) async fn read_change<T: DeserializeOwned>(body: Body) -> Result<T, ApiError> {
    let body = body.collect(MAX_CHANGE_BYTES).await;
    let body = body.map_err(|error| ApiError::bad_request(Chain(&error).to_string()))?;
    let change = serde_json::from_slice(&body);
    change.map_err(|error| ApiError::bad_request(format!("invalid change: {error}")))
}

/// Returns a member and its role, now and after the changes that are in progress.
pub(super) fn server(member: &Member, membership: &Membership) -> Value {
    let target = membership.target();
    json!({
        "Address": member.address,
        "ID": member.id.to_string(),
        "Name": member.name,
        "Role": role(member),
        "TargetRole": target.member(member.id).map_or("none", role),
        "Version": member.version.application,
    })
}

/// Returns the number of log entries between two positions.
fn entries_in(positions: Range<u64>, status: &Status) -> u64 {
    let first = status.positions.entry(positions.start);
    let last = status.positions.entry(positions.end);
    last.0.saturating_sub(first.0)
}

/// Returns the log index against which the replication lag of the members is measured.
///
/// This is normally `commit`, the commit index of this server. But that never exceeds its own log,
/// so a follower that catches up would report no lag for itself. While this server is not ready,
/// the log of the leader is the reference instead.
fn lag_reference(status: &Status, contacts: &PeerContacts, commit: u64) -> u64 {
    let leader_progress = status.leader.and_then(|id| contacts.progress_of(id));
    match leader_progress {
        Some(leader) if status.health() != Health::Ready => leader.matched.max(commit),
        _ => commit,
    }
}

/// Returns how far a member has replicated the log, if that is known. Without a report of the
/// leader, this server knows only its own log.
fn matched_index(id: NodeId, status: &Status, contacts: &PeerContacts) -> Option<u64> {
    match contacts.progress_of(id) {
        // A new leader assumes 0 until the member responds.
        Some(progress) => Some(progress.matched).filter(|matched| *matched > 0),
        None if id == status.id => Some(status.last.index),
        None => None,
    }
}

/// Returns how many entries a member lacks up to the index `reference`. Returns `None` without
/// information from the leader, because a follower cannot tell what the cluster has committed.
fn missing_entries(
    id: NodeId,
    status: &Status,
    contacts: &PeerContacts,
    reference: u64,
) -> Option<u64> {
    let knows_commit = contacts.progress_of(id).is_some() || status.leader == Some(id);
    if !knows_commit {
        return None;
    }

    let matched = matched_index(id, status, contacts)?;
    Some(entries_in(matched..reference, status))
}

/// Returns the progress of the snapshot transfer to a member, if there is one.
fn snapshot_transfer(progress: &Progress) -> Option<Value> {
    if !progress.snapshot {
        return None;
    }
    Some(json!({ "SentBytes": progress.sent_bytes, "TotalBytes": progress.snapshot_bytes }))
}

fn milliseconds(time: Duration) -> f64 {
    time.as_micros() as f64 / 1_000.0
}

fn role(member: &Member) -> &'static str {
    match member.role {
        Role::Learner => "learner",
        Role::Voter => "voter",
    }
}

fn rejected(error: &MembershipError) -> ApiError {
    use MembershipError::{NoLeader, Removed, Stopped};
    if matches!(error, NoLeader(_) | Removed(_) | Stopped(_)) {
        return ApiError::membership(error);
    }

    match error.class() {
        ErrorClass::NotFound => ApiError::new(StatusCode::NOT_FOUND, error.to_string()),
        ErrorClass::Unknown => ApiError::internal(error.to_string()),
        ErrorClass::Conflict | ErrorClass::Invalid | ErrorClass::Unavailable => {
            ApiError::new(StatusCode::CONFLICT, error.to_string())
        }
    }
}

/// Returns the state of the witness, the tiebreaker of a two-server cluster, as a keyword and as
/// text. Returns `None` if there is no witness.
///
/// "Alone" means degraded: the leader commits with the witness instead of the other server. The
/// text also mentions this if the keyword reports another state.
fn witness(status: &Status) -> Option<Value> {
    let witness = status.witness.as_ref()?;
    let state = match witness {
        WitnessStatus::Alone => "alone",
        WitnessStatus::Lost { .. } => "lost",
        WitnessStatus::NotAdded => "not-added",
        WitnessStatus::NotConfigured => "not-configured",
        WitnessStatus::NotReady => "not-ready",
        WitnessStatus::NotShared { .. } => "not-shared",
        WitnessStatus::Ready => "ready",
        WitnessStatus::Removed => "removed",
        WitnessStatus::Unreachable { .. } => "unreachable",
        WitnessStatus::Waits { .. } => "waits",
    };

    let since = status.alone_since.map(rfc3339);
    let text = match (&since, witness) {
        (None, _) => witness.to_string(),
        (Some(since), WitnessStatus::Alone) => format!("{witness}, since {since}"),
        (Some(since), _) => format!("{witness}; {}, since {since}", WitnessStatus::Alone),
    };
    Some(json!({ "AloneSince": since, "State": state, "Text": text }))
}

fn restore(step: RestoreStep) -> Value {
    let keyword = match step {
        RestoreStep::Receiving => "receiving",
        RestoreStep::Replacing => "replacing",
        RestoreStep::Done { .. } => "done",
        RestoreStep::Cancelled => "cancelled",
    };
    json!({ "Step": keyword, "Text": step.to_string() })
}

fn lost_disk(lost: &LostDisk) -> Value {
    let step = match lost.step {
        LostDiskStep::ChangeInProgress => "change-in-progress",
        LostDiskStep::GroupsNeedIt => "groups-need-it",
        LostDiskStep::HasWitness => "has-witness",
        LostDiskStep::KeepsOldData => "keeps-old-data",
        LostDiskStep::NoMajority => "no-majority",
        LostDiskStep::OldServerResponds => "old-server-responds",
        LostDiskStep::OtherPlaceVacant => "other-place-vacant",
        LostDiskStep::SwitchedOff => "switched-off",
        LostDiskStep::Unsuitable => "unsuitable",
        LostDiskStep::Vacant => "vacant",
        LostDiskStep::Waiting { .. } => "waiting",
    };
    json!({ "Server": lost.server, "Step": step, "Text": lost.to_string() })
}

const MAX_EVENTS: usize = 50;
/// Enough for the ids of a thousand servers.
const MAX_CHANGE_BYTES: usize = 64 << 10;
