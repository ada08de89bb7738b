//! The status of the cluster and all changes of its members, for the console and for scripts.

use std::time::{Duration, Instant};

use http::StatusCode;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::call::ApiReply;
use super::contacts::PeerContacts;
use super::nomad::ApiError;
use super::{OperatorApi, leader_address};
use crate::common::error_chain::Chain;
use crate::common::id::{InvalidId, NodeId};
use crate::http::Body;
use crate::membership::{
    Change, LostDisk, LostDiskStep, Member, Membership, MembershipError, Role, WitnessStatus,
};
use crate::results::event::Event;
use crate::results::status::{Health, Status};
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
    /// Converts the change. Servers that it names must be members.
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
    /// Returns the state of the cluster, as far as this server knows it.
    pub(super) async fn cluster_status(&self, deadline: Instant) -> ApiReply {
        // Read first: the leader continues while it reports the progress of the others.
        let commit = self.raft.status().commit;
        let contacts = self.examine(deadline).await;
        let status = self.status();
        let servers = self.server_states(&status, &contacts, commit);
        let (health, counters) = (status.health(), status.counters);
        let mut reply = json!({
            "ActiveKontikiVersion": status.membership.version().kontiki,
            "ActiveVersion": status.membership.version().application,
            "AppliedIndex": status.applied,
            "Cluster": status.cluster.to_string(),
            "CommitIndex": commit,
            "CommitMs": milliseconds(counters.commit_time),
            "Commits": counters.commits,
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
            "ToleratedFailures": contacts.tolerated_failures(self, &status.membership),
            "VersionHeld": status.membership.is_version_held(),
            "Witness": witness(&status),
        });
        reply["Outage"] = contacts.outage(self, &status).into();
        reply["MigrationError"] = status.migration_error.into();
        if self.groups.is_some() {
            reply["HasGroups"] = true.into();
        }
        ApiReply::Json(reply)
    }

    /// Returns each member with its state, and the entries up to `commit` that it lacks.
    fn server_states(&self, status: &Status, contacts: &PeerContacts, commit: u64) -> Vec<Value> {
        let peers = self.raft.transport_stats().peers;
        let round_trip = |id: NodeId| {
            let peer = peers.iter().find(|peer| peer.id == Some(id))?;
            peer.round_trip.filter(|_| contacts.responds(id) != Some(false)).map(milliseconds)
        };
        // The commit index of a follower ends with its own log, so it would never seem to be
        // behind. While it catches up, the log of the leader is the measure.
        let of_leader =
            contacts.progress.iter().flatten().find(|one| Some(one.id) == status.leader);
        let is_behind = status.health() != Health::Ready;
        let newest = of_leader.filter(|_| is_behind).map_or(commit, |one| one.matched.max(commit));
        let missing = |matched: u64| {
            let [from, to] = [matched, newest].map(|position| status.positions.entry(position).0);
            to.saturating_sub(from)
        };
        let servers = status.membership.members().map(|member| {
            let mut server = server(member, &status.membership);
            let known = contacts.progress.iter().flatten().find(|one| one.id == member.id);
            let own = (member.id == status.id).then_some(status.last.index);
            server["KontikiVersion"] = member.version.kontiki.into();
            server["Leader"] = (status.leader == Some(member.id)).into();
            let matched = known.map(|one| one.matched).or(own);
            server["MatchedIndex"] = matched.into();
            // Without the leader, this server does not know what the cluster has committed.
            let is_known = known.is_some() || status.leader == Some(member.id);
            server["MissingEntries"] = matched.filter(|_| is_known).map(missing).into();
            server["Problem"] = contacts.problem(member.id).into();
            server["Responds"] = contacts.responds(member.id).into();
            server["SilentMs"] = known.map(|one| milliseconds(one.silent_for)).into();
            server["RoundTripMs"] = round_trip(member.id).into();
            server["Snapshot"] = known.filter(|one| one.snapshot).map_or(
                Value::Null,
                |one| json!({ "SentBytes": one.sent_bytes, "TotalBytes": one.snapshot_bytes }),
            );
            server
        });
        servers.collect()
    }

    /// Returns the latest events of this server, newest first.
    fn events(&self) -> Vec<Value> {
        // In a group, the address of a member is the id of its server.
        let servers = self.server_list();
        let with_names = |text: String| {
            let servers = servers.iter().flat_map(Membership::members);
            servers.fold(text, |text, one| text.replace(&one.id.to_string(), one.label()))
        };
        let mut events = self.raft.events();
        let mut all: Vec<Value> = std::iter::from_fn(|| events.try_next())
            .map(|event| {
                let at = humantime::format_rfc3339_seconds(event.at).to_string();
                let text = with_names(event_text(&event));
                json!({ "Number": event.number, "Text": text, "Time": at })
            })
            .collect();
        all.reverse();
        all.truncate(MAX_EVENTS);
        all
    }

    /// Changes the members, or returns a preview.
    pub(super) async fn change_members(&self, body: Body) -> Result<ApiReply, ApiError> {
        let request: ChangeRequest = read_change(body).await?;
        // A slow client may have used the time of the request.
        let deadline = self.deadline();
        let membership = self.raft.status().membership;
        let change = request.change.resolve(&membership);
        if let Err(MembershipError::NotFound { id }) = change
            && membership.removal(id).is_some()
        {
            self.confirm_removals(deadline).await.map_err(|error| rejected(&error))?;
        }
        let change = change.map_err(|error| rejected(&error))?;
        let removed = change.removed();
        let changed = async {
            match request.index {
                index if request.dry_run => {
                    let after = self.raft.preview_membership_change(change).await?;
                    let now = after.index();
                    let is_current = index.is_none_or(|index| index == now);
                    if is_current { Ok(after) } else { Err(MembershipError::Superseded { now }) }
                }
                Some(index) => self.raft.change_membership_from(index, change).await,
                None => self.raft.change_membership(change).await,
            }
        };
        let timed_out = || match removed {
            _ if request.dry_run => Err(MembershipError::InProgress),
            Some(id) => Err(self.removal_timed_out(id)),
            None => Err(MembershipError::Unknown),
        };
        let changed = self.raft.until(deadline, changed).await.unwrap_or_else(timed_out);
        let after = changed.map_err(|error| rejected(&error))?;
        let contacts = self.examine(deadline).await;
        let servers: Vec<Value> = after.members().map(|member| server(member, &after)).collect();
        Ok(ApiReply::Json(json!({
            "Index": after.index(),
            "Servers": servers,
            "ToleratedFailures": contacts.tolerated_failures(self, &after.target()),
            "VersionHeld": after.is_version_held(),
        })))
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

/// Returns the text of an event, with the name of the other server in place of its id.
fn event_text(event: &Event) -> String {
    match event.kind.other_server().filter(|_| !event.details.is_empty()) {
        Some(id) => event.kind.to_string().replace(&id.to_string(), &event.details),
        None => event.to_string(),
    }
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
    match error.class() {
        _ if matches!(error, NoLeader(_) | Removed(_) | Stopped(_)) => ApiError::membership(error),
        ErrorClass::NotFound => ApiError::new(StatusCode::NOT_FOUND, error.to_string()),
        ErrorClass::Unknown => ApiError::internal(error.to_string()),
        ErrorClass::Conflict | ErrorClass::Invalid | ErrorClass::Unavailable => {
            ApiError::new(StatusCode::CONFLICT, error.to_string())
        }
    }
}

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
    // `humantime` panics at earlier times.
    let since = status.alone_since.map(|time| time.max(std::time::UNIX_EPOCH));
    let since = since.map(|time| humantime::format_rfc3339_seconds(time).to_string());
    let text = match (&since, witness) {
        (None, _) => witness.to_string(),
        (Some(since), WitnessStatus::Alone) => format!("{witness}, since {since}"),
        (Some(since), _) => format!("{witness}; {}, since {since}", WitnessStatus::Alone),
    };
    Some(json!({ "AloneSince": since, "State": state, "Text": text }))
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
