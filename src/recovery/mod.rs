//! Recovery of a cluster from the data of one stopped server.
//!
//! This is necessary if the quorum is lost permanently, or if a command stops every server that
//! applies it ([`StoppedServer::skip`]). The command `kontiki data` of the crate `kontiki-cli` does
//! both from the command line. The guide has the steps for
//! [quorum loss](crate::guide::quorum_loss) and for [skipping](crate::guide::skip_command).

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::{Either, select};
use futures::io::{BufReader, copy_buf, sink};

#[cfg(feature = "backup")]
mod backup_state;
#[cfg(feature = "storage-file")]
mod directory;
mod group;
mod inbox;
#[cfg(feature = "storage-file")]
mod join_again;
mod log;
#[cfg(feature = "backup")]
mod old_witness;
#[cfg(feature = "backup")]
mod restore;
mod skip;
#[cfg(all(feature = "storage-file", feature = "typed"))]
mod state;
mod stores;
#[cfg(test)]
mod tests;
mod witness;

#[cfg(feature = "backup")]
pub use self::backup_state::backup_state;
#[cfg(all(feature = "storage-file", feature = "typed"))]
pub(crate) use self::directory::has_groups;
#[cfg(feature = "storage-file")]
pub use self::directory::{move_aside, open};
use self::inbox::ResponseInbox;
#[cfg(feature = "storage-file")]
pub(crate) use self::join_again::former_cluster;
#[cfg(feature = "storage-file")]
pub use self::join_again::{join_again, join_again_on};
use self::log::{LogSuffix, StoppedLog};
#[cfg(feature = "backup")]
pub use self::old_witness::OldWitness;
#[cfg(all(feature = "backup", feature = "storage-file"))]
pub use self::restore::open_stores;
#[cfg(feature = "backup")]
pub use self::restore::restore;
use self::skip::Skipped;
pub use self::skip::{SkipError, SkippedCommand, SkippedKind};
pub use self::witness::RecoveryLoss;
use crate::common::id::{ClusterId, GroupId, LogId, NodeId, RaftId};
use crate::common::position::{EntryIndex, Positions};
use crate::common::skip_ahead;
use crate::core::{DataLoss, MUST_SKIP_AHEAD, membership_at, take_won_term};
use crate::driver::InternalEntry;
use crate::format_0;
use crate::membership::{Change, ChangeRecord, Member, Membership, MembershipError, Role};
use crate::runtime::{LONGEST, Runtime};
use crate::storage::{
    Entry, EntryKind, HardState, Identity, LogStore, Recovered, SnapshotMeta, SnapshotStore,
    StorageError, WriteBatch,
};
use crate::transport::{Bound, RequestId, Transport};

/// The data of a server that is not running.
pub struct StoppedServer {
    /// The mutex makes this type `Sync`, so that its methods return futures that are `Send`.
    log: Mutex<StoppedLog>,
    snapshots: Arc<dyn SnapshotStore>,
    identity: Identity,
    recovered: Recovered,
    membership: Membership,
    skipped: Skipped,
    /// The witness that may still vote for another server.
    witness: Option<RaftId>,
    /// The servers of the cluster, if this is a group of a `Host`. The replicas have them as
    /// addresses.
    pub(crate) servers: Option<Arc<BTreeSet<String>>>,
}

/// The error of a recovery. The data is unchanged, unless the store failed while it wrote the last
/// changes. The next start then finds either the old data or that of the new cluster.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The log is readable, but inconsistent.
    #[error("the log is inconsistent: {0}")]
    Inconsistent(String),
    /// The server was removed from its cluster, or has not received the state of the cluster.
    #[error("server {id} is not a member of its cluster")]
    NotMember {
        /// The server.
        id: NodeId,
    },
    /// The log is in a custom store, which has to write all entries after a skipped command at
    /// once, and they do not fit in memory.
    #[error("more than {limit} bytes follow the skipped command, which do not fit in memory")]
    TooLarge {
        /// The limit.
        limit: u64,
    },
    /// There is no data of a server that was part of a cluster.
    #[error(
        "there is no data of a server that was part of a cluster; check the path of the data \
         directory"
    )]
    Uninitialized,
    /// The data cannot be read or written.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Most replicas of this group of a `Host` are on servers that belong to the cluster. They can
    /// continue, and a recovery of this one could create a second state of the group.
    #[error(
        "most replicas of group {group} are on servers of the cluster, and can continue without a \
         recovery; if these servers are lost, remove them from the cluster first"
    )]
    HasMajority {
        /// The group.
        group: GroupId,
    },
    /// The server has no data of this group. Another one may have it.
    #[error("this server has no data of group {group}")]
    NoGroup {
        /// The group.
        group: GroupId,
    },
    /// The data directory belongs to a `Host`, and contains several groups.
    #[error("the data contains several groups, so a single one must be selected")]
    SeveralGroups,
    /// A node has stopped with [`DataLoss`](crate::StopReason::DataLoss), and has created the file
    /// `keep` in the data directory.
    #[error(
        "this server may have the only copy of some commands, so its data stays; \
         save them, and then delete the file `keep` in its data directory"
    )]
    Kept,
    /// The cluster has a witness, which was not [retired](StoppedServer::retire_witness).
    #[error("the witness may still vote for the other server: {reason}")]
    Witness {
        /// The reason why it was not retired.
        reason: String,
    },
    /// A member runs, but could not be asked for its leader.
    #[error("the cluster may have a leader, because the handshake with {address} fails: {reason}")]
    Refused {
        /// The address of that member.
        address: String,
        /// The cause.
        reason: String,
    },
}

impl std::fmt::Debug for StoppedServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoppedServer")
            .field("id", &self.id())
            .field("last", &self.last())
            .finish_non_exhaustive()
    }
}

impl StoppedServer {
    /// Reads the data of a server that stores it in a custom store. [`open`] opens a data
    /// directory.
    ///
    /// # Errors
    ///
    /// See [`RecoveryError`].
    pub async fn new(
        log: Box<dyn LogStore>,
        snapshots: Arc<dyn SnapshotStore>,
    ) -> Result<Self, RecoveryError> {
        Self::read(StoppedLog::Custom(log), snapshots).await
    }

    /// Reads the stores of a stopped server to prepare a disaster recovery. Finds its identity, its
    /// membership, and its witness (the tiebreaker of a cluster of two servers), if any.
    async fn read(
        mut log: StoppedLog,
        snapshots: Arc<dyn SnapshotStore>,
    ) -> Result<Self, RecoveryError> {
        let mut recovered = log.store().recover().await?;

        // Also accept data in the oldest on-disk format.
        format_0::convert(&mut recovered);
        let snapshots = format_0::adapt_snapshots(snapshots);

        // Without an identity and a cluster id, the server has never been part of a cluster.
        let identity = match recovered.identity {
            Some(identity) if !identity.cluster.is_nil() => identity,
            _ => return Err(RecoveryError::Uninitialized),
        };

        // A recovery treats the whole log as committed, so it uses the last membership.
        let end_of_log = u64::MAX;
        let membership =
            membership_at(&recovered, end_of_log).map_err(RecoveryError::Inconsistent)?;

        let skipped = Skipped::new(membership.positions());
        let witness = witness_in_use(&recovered, &membership);

        Ok(Self {
            log: Mutex::new(log),
            snapshots,
            identity,
            recovered,
            membership,
            skipped,
            witness,
            servers: None,
        })
    }

    /// Returns the id of the server.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.identity.node
    }

    /// Returns the id of the cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Returns the membership after the last entry of the log. The last change may not be
    /// committed.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the last position in the log. The server with the highest one has all commands that
    /// were ever acknowledged, if it is a survivor of a cluster that has lost its quorum.
    #[must_use]
    pub fn last(&self) -> LogId {
        self.positions().of_id(self.recovered.last)
    }

    /// Returns the position before the first one in the log.
    #[must_use]
    pub fn base(&self) -> LogId {
        self.positions().of_id(self.recovered.base.log_id)
    }

    /// Returns the term and the last committed position that the server has stored. The real one
    /// may be higher.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        let mut stored = self.recovered.hard_state;
        take_won_term(&mut stored, self.id().to_raft());
        let commit = self.positions().of(EntryIndex(stored.commit()));
        HardState { commit, ..stored }
    }

    /// Returns who has lost data and what to do, if the server has stopped with
    /// [`DataLoss`](crate::StopReason::DataLoss). It does not start until it is
    /// [recovered](Self::recover) or reset.
    #[must_use]
    pub fn data_loss(&self) -> Option<String> {
        let state = self.recovered.hard_state;
        let loss = DataLoss::stored_in(state)?;

        let mut text = loss.describe(state.term, self.id().to_raft(), &self.membership);
        if self.servers.is_some() {
            text.push_str(loss.advice_for_host());
        }
        Some(text)
    }

    /// Returns the snapshots, newest first.
    ///
    /// # Errors
    ///
    /// Returns an error if the snapshots cannot be listed.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotMeta>, StorageError> {
        self.snapshots.list().await
    }

    /// Returns the newest snapshot of the state. One that was received but never installed is not
    /// part of it.
    async fn newest_snapshot(&self) -> Result<Option<SnapshotMeta>, StorageError> {
        let is_in_log = |at: LogId| self.recovered.contains(self.positions().entry_id(at));
        let usable = self.snapshots.list().await?.into_iter().filter(|meta| is_in_log(meta.log_id));
        Ok(usable.max_by_key(|meta| meta.log_id))
    }

    /// Reads a whole snapshot to find corruption.
    ///
    /// # Errors
    ///
    /// Returns an error if the snapshot is corrupt or cannot be read.
    pub async fn check_snapshot(&self, meta: &SnapshotMeta) -> Result<(), StorageError> {
        let snapshot = self.snapshots.open(meta, 0).await?;
        let reader = BufReader::with_capacity(64 << 10, snapshot);
        copy_buf(reader, &mut sink()).await.map_err(StorageError::io("reading a snapshot"))?;
        Ok(())
    }

    /// Queries the other members, in the name of this stopped server, to learn whether the cluster
    /// still has a leader. Returns the server that has confirmed its leadership, or `None` at the
    /// timeout. That server may have joined after this one was stopped.
    ///
    /// A cluster with a leader needs no recovery. The transport in `bound` must listen at the
    /// address that the members know, because they send their responses there.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::Refused`] if no leader has responded, but the handshake with a
    /// member has failed, for example because `bound` lacks the secret of the cluster.
    pub async fn find_leader(
        &self,
        runtime: &dyn Runtime,
        bound: Bound,
        timeout: Duration,
    ) -> Result<Option<Member>, RecoveryError> {
        // `LONGEST` caps the timeout at a duration that the runtime supports.
        let deadline = runtime.now() + timeout.min(LONGEST);
        let (response_inbox, mut first_success) = ResponseInbox::new(self.identity);
        bound.transport.attach(response_inbox);

        // Only a leader with a quorum can serve a read. Repeat the request until the deadline,
        // because it may be lost, or arrive during an election.
        let incarnation = runtime.random();
        let mut leader = None;
        let mut refusal = None;
        for number in 0.. {
            let id = RequestId { origin: self.identity.node, incarnation, number };
            for member in self.others() {
                inbox::request_read(&*bound.transport, self.identity, &bound.address, member, id);
            }

            let retry_at = (runtime.now() + RETRY_AFTER).min(deadline);
            let retry = runtime.timer(retry_at);
            if let Either::Left((response, _)) = select(&mut first_success, retry).await {
                // The channel fails only if the transport has dropped the inbox.
                leader = response.ok();
                break;
            }
            // Keep a refusal, because a later attempt may only time out.
            refusal = refusal.or_else(|| find_refusal(&*bound.transport));
            if runtime.now() >= deadline {
                break;
            }
        }
        bound.transport.detach(self.identity.group).await;

        let Some((id, address)) = leader else { return refusal.map_or(Ok(None), Err) };

        // The stored membership lacks a leader that has joined since this server stopped.
        let member = self.membership.member(id).cloned();
        Ok(Some(member.unwrap_or_else(|| Member::voter(id, &*address))))
    }

    /// Returns the other members.
    ///
    /// After [`recover`](Self::recover), they must not start with their old data, because they may
    /// form a quorum of the old cluster.
    pub fn others(&self) -> impl Iterator<Item = &Member> {
        self.membership.all_members().filter(|member| member.id != self.identity.node)
    }

    /// Makes this server the only voter of a new cluster with the id `cluster`, and keeps its log
    /// and its state, except for [skipped](Self::skip) commands. Other servers can then join.
    ///
    /// **Call this on one server only**, the survivor with the highest [`last`](Self::last) entry.
    /// It treats its whole log as committed. Use a new random id ([`ClusterId::from_random`]), so
    /// that the servers of the old cluster cannot connect.
    ///
    /// The new cluster [skips ahead](crate::guide::backups#fencing-tokens) of the positions
    /// and terms that the old one may have used. For this, the server applies its log and takes a
    /// snapshot at its next start, before it leads.
    ///
    /// One of the Raft groups of a multi-group server (`Host`) ignores `cluster` and keeps its id,
    /// because the other servers know that id. The lost servers must therefore not return with
    /// their old data.
    ///
    /// # Errors
    ///
    /// Returns an error if this server is not a member, if a group of a `Host` [needs no
    /// recovery](Self::ensure_majority_lost), if it [needs the witness](Self::needs_witness), or if
    /// the write fails.
    #[doc(alias("ImportSnapshot", "RecoverCluster", "disaster recovery", "peers.json"))]
    pub async fn recover(self, cluster: ClusterId) -> Result<(), RecoveryError> {
        self.ensure_majority_lost()?;
        if self.needs_witness() {
            return Err(RecoveryError::Witness {
                reason: "call `retire_witness` first".to_owned(),
            });
        }

        let batch = self.sole_voter_batch(cluster)?;

        // Usually, no command is to be skipped, and the batch is simply appended.
        let mut log = self.log.into_inner().unwrap_or_else(PoisonError::into_inner);
        let Some(EntryIndex(first_skipped)) = self.skipped.first() else {
            log.store().write(batch).await?;
            return Ok(());
        };

        // To drop the skipped commands, rewrite the log from the first of them on.
        let rest = first_skipped..self.recovered.last.index + 1;
        let suffix = LogSuffix { reader: log.store().reader(), rest, skipped: self.skipped };
        log.replace_end(suffix, batch).await
    }

    /// Returns the write batch of a disaster recovery, which makes this server the only member of
    /// `cluster`. A group of a multi-group server keeps its cluster id instead.
    fn sole_voter_batch(&self, cluster: ClusterId) -> Result<WriteBatch, RecoveryError> {
        // Skip the terms that the old cluster may have used, unless a recovery has done so since
        // the last start. Only the node can skip the positions, because that needs its state.
        let stored = self.recovered.hard_state;
        let has_skipped_terms = stored.vote == MUST_SKIP_AHEAD;
        let term = stored.term + if has_skipped_terms { 0 } else { 1 + skip_ahead::TERMS };

        // An unfinished restore would prevent that snapshot, and only a leader cancels one.
        let log_id = LogId { term, index: self.recovered.last.index + 1 };
        let data = InternalEntry::Cancel { upload: None }.encode();
        let mut entries =
            vec![Entry { kind: EntryKind::System, ..Entry::application(log_id, &data) }];

        // Remove all other members.
        let id = self.identity.node;
        let changes = removals(self.membership.clone(), id, log_id.index, term)
            .map_err(|_| RecoveryError::NotMember { id })?;
        entries.extend(changes);

        // The same batch sets the id of the cluster, and commits the whole log.
        let is_group_of_host = self.servers.is_some();
        let cluster = if is_group_of_host { self.identity.cluster } else { cluster };
        let last = entries.last().map_or(self.recovered.last, Entry::log_id);
        Ok(WriteBatch {
            identity: Some(Identity { cluster, ..self.identity }),
            entries,
            hard_state: Some(HardState { term, vote: MUST_SKIP_AHEAD, commit: last.index }),
            sync: true,
            ..WriteBatch::default()
        })
    }

    /// Returns a reader for the log entries from `first` on, which skips no command.
    fn entries_from(&mut self, EntryIndex(first): EntryIndex) -> LogSuffix {
        let skip_nothing = Skipped::new(self.positions());
        let log = self.log.get_mut().unwrap_or_else(PoisonError::into_inner);
        let rest = first..self.recovered.last.index + 1;
        LogSuffix { reader: log.store().reader(), rest, skipped: skip_nothing }
    }

    fn positions(&self) -> Positions {
        self.membership.positions()
    }
}

fn find_refusal(transport: &dyn Transport) -> Option<RecoveryError> {
    let mut peers = transport.stats().peers.into_iter();
    peers.find_map(|peer| {
        Some(RecoveryError::Refused { reason: peer.refusal?, address: peer.address })
    })
}

/// Returns the witness that the cluster may still use, which is normally the one in `membership`,
/// the last membership of the log.
///
/// The last membership may have removed the witness without being committed. The other server could
/// then still use the witness, so fall back to the committed membership.
fn witness_in_use(recovered: &Recovered, membership: &Membership) -> Option<RaftId> {
    let committed = membership_at(recovered, recovered.hard_state.commit());
    membership.witness().or_else(|| committed.ok()?.witness())
}

/// Returns the membership changes with which a disaster recovery makes `survivor` the only member,
/// as log entries of `term` after `last_index`.
///
/// Appending ordinary changes, instead of overwriting the membership, needs neither the state
/// machine nor a special case in Raft. It also keeps the removed ids from rejoining.
fn removals(
    membership: Membership,
    survivor: NodeId,
    last_index: u64,
    term: u64,
) -> Result<Vec<Entry>, MembershipError> {
    let mut changes = PlannedChanges { membership, term, last_index, entries: Vec::new() };

    // Finish a change that is in progress. An empty change (`None`) ends joint consensus.
    if changes.membership.is_joint() {
        changes.append(None);
    }

    remove_witness(&mut changes)?;

    // The survivor must be a voter before the other voters can leave.
    if changes.membership.member(survivor).is_some_and(|member| member.role == Role::Learner) {
        let record = changes.membership.plan(&Change::Promote(survivor))?;
        changes.append(record);
    }

    // Remove the others one by one. Each `append` also updates `changes.membership`.
    let members: Vec<NodeId> = changes.membership.members().map(|member| member.id).collect();
    for member in members {
        if member != survivor {
            let record = changes.membership.plan(&Change::Remove(member))?;
            changes.append(record);
        }
    }

    if changes.membership.member(survivor).is_none() {
        return Err(MembershipError::NotFound { id: survivor });
    }
    Ok(changes.entries)
}

/// Appends the changes that remove the witness (the tiebreaker of two servers), if any. They also
/// clear `witness_slot`, which remembers a removed witness, so that the new cluster is like one
/// that never had a witness.
fn remove_witness(changes: &mut PlannedChanges) -> Result<(), MembershipError> {
    if let Some(record) = changes.membership.plan(&Change::RemoveWitness)? {
        changes.append(Some(record));
    }
    if changes.membership.witness_slot.is_some() {
        let record = changes.membership.plan_without_witness_slot()?;
        changes.append(record);
    }
    Ok(())
}

/// Membership changes that a recovery will append to the log.
struct PlannedChanges {
    /// The membership after all `entries`.
    membership: Membership,
    term: u64,
    /// The index of the entry that the next change follows.
    last_index: u64,
    entries: Vec<Entry>,
}

impl PlannedChanges {
    /// Adds an entry with a change that was planned on the current membership, and applies it.
    fn append(&mut self, record: Option<ChangeRecord>) {
        self.last_index += 1;
        let log_id = LogId { term: self.term, index: self.last_index };
        let data = record.as_ref().map(ChangeRecord::encode).unwrap_or_default();
        self.entries.push(Entry::change(log_id, &data));

        let after = self.membership.after(record.as_ref(), log_id.index);
        self.membership = after.expect("the change was planned on this membership");
    }
}

/// The time after which [`StoppedServer::find_leader`] asks again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
