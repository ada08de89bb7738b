//! Checks invariants during a run. The checker is informed of every event when it happens. It keeps
//! the first violation with its time, because later ones may only be consequences.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kontiki::runtime::sim::Sim;
use kontiki::{LogId, Membership, NodeId, RaftRole};
use serde::Serialize;

use crate::options::Options;
use crate::sometimes::is_known;

mod autopilot;
mod commands;
mod compaction;
mod disk;
mod envelopes;
mod images;
mod leadership;
mod leniency;
mod marks;
mod members;
mod notices;
mod places;
mod positions;
mod quorum;
mod reports;
mod shares;
mod time;
mod trace;
mod traffic;
mod units;
mod wire;
mod witness;

use self::autopilot::Silences;
use self::commands::{AppliedCommand, CommandState};
pub(crate) use self::commands::{CommandResult, command_name};
use self::disk::Disk;
use self::envelopes::Envelopes;
pub(crate) use self::images::DiskImage;
use self::leadership::Leadership;
pub use self::leniency::Leniency;
use self::marks::SnapshotFile;
use self::notices::Notices;
use self::places::Places;
use self::quorum::FirstApply;
pub(crate) use self::quorum::is_quorum;
use self::reports::Reports;
use self::shares::Shares;
use self::time::Time;
pub(crate) use self::trace::describe_members;
use self::trace::short_ids;
use self::traffic::Traffic;
use self::witness::OpenRecords;

/// A property that must always hold. The numbers are stable. The modules in this folder check the
/// invariants when an event could violate them, and `run/end.rs` those of the end of a run.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[non_exhaustive]
pub enum Invariant {
    /// Violated on purpose by one seed in a hundred, if this is requested.
    Canary = 0,
    /// There is at most one leader in a term (thesis 3.4).
    ElectionSafety = 1,
    /// A term or vote that was sent to others survives a crash. A server votes at most once in a
    /// term.
    VoteDurable = 2,
    /// Data is durable before it is acknowledged: entries, and the commit of a membership change,
    /// that of a removal on a majority of the remaining voters. A server acknowledges only entries
    /// that are equal to those of the leader. After a clean shutdown, it finds everything that it
    /// has written.
    DurableBeforeAck = 3,
    /// Two logs that have an entry with the same index and term are equal up to this entry (thesis
    /// 3.5).
    LogMatching = 4,
    /// A leader has all entries that were committed before its term (thesis 3.6).
    LeaderCompleteness = 5,
    /// An applied entry is durable on a quorum of the membership in effect. A leader commits an
    /// entry of its own term first (thesis 3.6.2).
    CommittedOnQuorum = 6,
    /// The commit index, the applied index and the snapshot index of a running server never
    /// decrease.
    CommitMonotone = 7,
    /// All servers apply the same commands in the same order, with the same responses.
    StateMachineSafety = 8,
    /// The quorums of successive memberships overlap (thesis 4). One change is in progress at a
    /// time, a removed id never returns, and every leader is a voter. A rejection because of the
    /// membership is true for one that is not older than the request.
    MembershipSafety = 9,
    /// A snapshot or a backup contains the state at its log index.
    SnapshotIsPrefix = 10,
    /// Snapshot index <= applied index <= commit index <= last index. A server applies only entries
    /// that are on its disk. Its log reaches back to a snapshot on its own disk, and to the mark
    /// before the newest one.
    IndexesInOrder = 11,
    /// The history of the clients is linearizable.
    Linearizable = 12,
    /// A linearizable read waits for all entries that were committed before it began (thesis 6.4),
    /// also under a lease.
    ReadIndexFresh = 13,
    /// A command is applied at most once. If it is repeated in its session, the response is the
    /// same.
    AtMostOnce = 15,
    /// An acknowledged command is never lost.
    NothingLost = 16,
    /// A command that was reported as not applied is never applied.
    NotAppliedIsNot = 17,
    /// The cluster makes progress after all faults have ended, also while a minority is down or has
    /// a lasting fault.
    Progress = 18,
    /// Without faults and load, the state of the cluster does not change.
    Quiet = 19,
    /// Queues and resources stay within their limits. Idle servers need few tasks, connections,
    /// files and snapshots, and stopped servers have no tasks.
    Bounded = 20,
    /// Nothing panics, and no server stops or fails to start without a cause.
    NoPanic = 21,
    /// Damaged data is detected and never applied. At the end of a log, damage can look like an
    /// incomplete write. The server is then replaced.
    DamageFound = 22,
    /// A leader that exchanges messages with a quorum for three election timeouts keeps its role,
    /// unless it hands it over, or a vote of an earlier outage arrives late.
    LeaderStable = 23,
    /// A leader without contact to a quorum steps down in time.
    LeaderIsolated = 24,
    /// The reported results of membership changes and leadership transfers are correct. A new
    /// cluster is ready only after it has waited for its first version with TTLs.
    ReportedResults = 25,
    /// The outcome of a request is known if no server has failed. Only checked in runs whose only
    /// faults are changes of members and leaders, during a spike, and if the response to a command
    /// of a session is lost.
    OutcomeKnown = 26,
    /// Every call ends shortly after its deadline, even if a component hangs.
    CallsEnd = 27,
    /// All members support the active version, and no server applies a command that its release
    /// does not know.
    KnownCommands = 28,
    /// A leader whose disk does not respond steps down if the others commit entries quickly, and
    /// names a successor that responds.
    LeaderResponds = 29,
    /// An overloaded cluster serves the clients of all servers: those of one server have at least
    /// half as many applied commands as those of any other.
    FairShares = 30,
    /// A command is applied only after the earlier commands of the same call.
    UnitsInOrder = 31,
    /// The servers agree which groups exist and who has a replica. Each group has these members.
    GroupsAgree = 32,
    /// Groups without requests fall asleep on all servers, and then send no messages.
    GroupsSleep = 33,
    /// No server keeps data of a removed group.
    GroupsRemoved = 34,
    /// A broken group does not disturb the others: they serve, take snapshots and sleep.
    GroupsIsolated = 35,
    /// A backup of a host contains or reports each group that existed when it began.
    BackupComplete = 36,
    /// A server that has lost its disk does not vote under its old id. If a majority has lost
    /// commands, servers with different logs do not continue together.
    LossNoticed = 37,
    /// A session does not expire while it is used.
    SessionsLast = 38,
    /// A lease does not end early, whatever the wall clocks show. One in a restored backup keeps
    /// its remaining time.
    LeasesLast = 39,
    /// An entry adds at most twice the planned interval to the time of the state. At most one call
    /// for a deadline is in progress.
    TimeInSteps = 40,
    /// A voter loses its place only to a server with its name that has waited, while no voter hears
    /// of it, no other place is vacant, no operator changes the members, and no group needs it.
    PlaceKept = 41,
    /// A server that joins again keeps its old data until it votes, and forms no other cluster.
    OldDataKept = 42,
    /// A node stops if its directory is deleted or hidden.
    DirectoryWatched = 43,
    /// Each server that the witness could elect has all committed commands, and the end of a closed
    /// record moves with each check.
    WitnessTruthful = 44,
    /// The record of a witness never returns to an earlier term or content, is never created again,
    /// and is not kept in a store that ignores conditions. It is final after a removal.
    RecordKept = 45,
    /// The cluster commits commands while one server stays off, if the others have a quorum or
    /// `may_stop` has just succeeded, also during a replacement. It also does so while a minority
    /// is half broken or all disks are slow, and after a stop or a removal that was permitted then.
    /// Reads succeed during a spike of commands.
    Available = 46,
    /// All servers apply a command with the same method, and no envelope precedes the change that
    /// activates envelopes. A response belongs to its query, and comes from the member named.
    EnvelopesAgree = 47,
    /// A server that cannot serve requests, while the others can, is not ready. If the network
    /// refuses the commands, no server is.
    Readiness = 48,
    /// After a spike or an outage, the cluster serves promptly again if the new load is below its
    /// capacity, although the clients continue and retry.
    Recovers = 49,
    /// No server gives up a vote that a quorum still needs. A server learns of its automatic
    /// removal, and a host deletes a moved replica, only after a quorum has stored the commit.
    VoteKept = 50,
    /// A cluster with full disks returns to normal after its operator has deleted data, removed or
    /// moved a group, or replaced the servers. No disk has to grow.
    WayOut = 51,
    /// A comparison accuses no healthy server. A corrupt server that a quorum has outvoted serves
    /// nobody, and gets a healthy state. If no quorum can outvote it, the difference is reported.
    StatesHeal = 52,
}

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Violation {
    /// The invariant.
    pub invariant: Invariant,
    /// A description.
    pub what: String,
    /// The virtual time.
    pub at: Duration,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { invariant, what, at } = self;
        write!(f, "invariant #{} {invariant:?} at {at:?}: {what}", *invariant as u8)
    }
}

/// Receives all events of a run. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Checker(Arc<Mutex<State>>);

pub(crate) struct State {
    sim: Sim,
    election_timeout: Duration,
    tick: Duration,
    /// The maximum time between two ticks of a server.
    max_tick: Duration,
    leadership: Leadership,
    reports: Reports,
    traffic: Traffic,
    silences: Silences,
    shares: Shares,
    time: Time,
    open_records: OpenRecords,
    notices: Notices,
    places: Places,
    envelopes: Envelopes,
    violation: Option<Violation>,
    leniency: Leniency,
    /// The readable trace, if it was requested.
    trace: Option<Vec<String>>,
    /// How often each situation of the coverage report has occurred.
    sometimes: BTreeMap<&'static str, u64>,
    counts: Counts,
    /// A hash of the log up to each entry, by index and term.
    prefixes: BTreeMap<(u64, u64), u64>,
    disks: BTreeMap<NodeId, Disk>,
    /// The leader of each term.
    leaders: BTreeMap<u64, NodeId>,
    /// The highest commit index that a server has sent or written.
    announced_commit: u64,
    votes: BTreeMap<(NodeId, u64), NodeId>,
    /// Terms in which a leader has sent a message.
    terms_with_leader: BTreeSet<u64>,
    /// The first candidate of each term.
    candidates: BTreeMap<u64, NodeId>,
    /// The long operation that the state machine of a server is executing.
    busy: BTreeMap<NodeId, &'static str>,
    /// The last entry of each append that a leader sent, by the leader's term.
    appended: BTreeMap<(u64, u64), u64>,
    /// Indexes at which a log has a membership change.
    changes: BTreeSet<u64>,
    /// The members after each change in any log, or `None` if it ends a joint configuration.
    logged_members: BTreeMap<LogId, Option<Membership>>,
    /// Indexes and terms of the changes after which entries can have several commands.
    raises: BTreeSet<(u64, u64)>,
    /// The index of the committed change among `raises`.
    batches_after: Option<u64>,
    /// The memberships, by the entry that changed them.
    memberships: BTreeMap<u64, Membership>,
    /// Entries that cannot be checked yet, because their membership is not known.
    postponed: Vec<FirstApply>,
    /// The applied commands, by position.
    applied: BTreeMap<u64, AppliedCommand>,
    commands: BTreeMap<u64, CommandState>,
    /// The command before each later one of the same call.
    units: BTreeMap<u64, u64>,
    /// The position of the last command in each restored backup, by the position at which it
    /// replaced the state.
    backups: BTreeMap<u64, u64>,
    /// The commit, applied and snapshot index of each server.
    indexes: BTreeMap<NodeId, [u64; 3]>,
    /// The position of the state with which each server has last started.
    first_applied: BTreeMap<NodeId, u64>,
    /// The term and the role of each server that the trace has shown last.
    roles: BTreeMap<NodeId, (u64, RaftRole)>,
    /// Commands that the application could not apply.
    failed_commands: BTreeSet<LogId>,
    /// Servers on whose disk synced data was damaged.
    damaged: BTreeSet<NodeId>,
    /// The newest snapshot or checkpoint of each server.
    newest_files: BTreeMap<NodeId, SnapshotFile>,
    /// The positions of all snapshots and checkpoints that each server may have stored.
    file_positions: BTreeMap<NodeId, Vec<u64>>,
    /// The run has databases, but no mark yet. Its log is too short for other snapshots.
    waits_for_marks: bool,
    has_full_disks: bool,
}

/// Counters of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Counts {
    /// Checks of invariants.
    pub checks: u64,
    /// Server crashes.
    pub crashes: u64,
    /// Network faults.
    pub partitions: u64,
    /// Disk faults.
    pub disk_faults: u64,
    /// Elections with a winner.
    pub elections: u64,
    /// Membership changes.
    pub membership_changes: u64,
    /// Messages sent between servers.
    pub messages: u64,
    /// Applied commands, summed over all servers.
    pub applied: u64,
    /// Client operations with a known outcome.
    pub operations: u64,
    /// Client operations with an unknown outcome.
    pub unknown: u64,
}

impl Counts {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Self) {
        self.checks += other.checks;
        self.crashes += other.crashes;
        self.partitions += other.partitions;
        self.disk_faults += other.disk_faults;
        self.elections += other.elections;
        self.membership_changes += other.membership_changes;
        self.messages += other.messages;
        self.applied += other.applied;
        self.operations += other.operations;
        self.unknown += other.unknown;
    }
}

impl Checker {
    /// Creates the checker of one Raft group, with time limits that fit the options of the run.
    pub(crate) fn new(sim: Sim, options: &Options) -> Self {
        // A snapshot can delay the ticks of a server if it occupies the only thread. With a
        // database, each backup takes a thread, too, so any limited number of threads can be busy.
        // If `threads` is 0, each task has its own thread.
        let may_block = options.threads == 1 || (options.threads > 1 && options.database);
        let max_tick_delay_ms = if may_block { options.snapshot_ms } else { 0 };

        Self(Arc::new(Mutex::new(State {
            sim,
            election_timeout: options.election_timeout(),
            tick: Duration::from_millis(options.tick_ms),
            max_tick: Duration::from_millis(options.tick_ms + max_tick_delay_ms),
            leadership: Leadership::new(options),
            reports: Reports::new(options),
            traffic: Traffic::default(),
            silences: Silences::default(),
            shares: Shares::default(),
            time: Time::new(options),
            open_records: OpenRecords::new(),
            notices: Notices::default(),
            places: Places::new(options),
            envelopes: Envelopes::default(),
            violation: None,
            leniency: Leniency::default(),
            trace: None,
            sometimes: BTreeMap::new(),
            counts: Counts::default(),
            prefixes: BTreeMap::new(),
            disks: BTreeMap::new(),
            leaders: BTreeMap::new(),
            announced_commit: ORIGIN.index,
            votes: BTreeMap::new(),
            terms_with_leader: BTreeSet::new(),
            candidates: BTreeMap::new(),
            busy: BTreeMap::new(),
            appended: BTreeMap::new(),
            changes: BTreeSet::new(),
            logged_members: BTreeMap::new(),
            raises: BTreeSet::new(),
            batches_after: None,
            memberships: BTreeMap::new(),
            postponed: Vec::new(),
            applied: BTreeMap::new(),
            commands: BTreeMap::new(),
            units: BTreeMap::new(),
            backups: BTreeMap::new(),
            indexes: BTreeMap::new(),
            first_applied: BTreeMap::new(),
            roles: BTreeMap::new(),
            failed_commands: BTreeSet::new(),
            damaged: BTreeSet::new(),
            newest_files: BTreeMap::new(),
            file_positions: BTreeMap::new(),
            has_full_disks: options.has_full_disks(),
            // A run with databases begins without a checkpoint (a mark).
            waits_for_marks: options.database,
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn violation(&self) -> Option<Violation> {
        self.lock().violation.clone()
    }

    pub(crate) fn violated(&self, invariant: Invariant, what: String) {
        self.lock().violated(invariant, what);
    }

    /// Counts a situation for the coverage report, which shows that runs really reach it.
    pub(crate) fn sometimes(&self, name: &'static str) {
        self.lock().sometimes(name);
    }

    pub(crate) fn all_sometimes(&self) -> BTreeMap<&'static str, u64> {
        self.lock().sometimes.clone()
    }

    pub(crate) fn counts(&self) -> Counts {
        self.lock().counts
    }

    pub(crate) fn count(&self, count: impl FnOnce(&mut Counts)) {
        count(&mut self.lock().counts);
    }
}

impl State {
    pub(crate) fn violated(&mut self, invariant: Invariant, what: String) {
        if let Some(reason) = self.places.reason_to_ignore(invariant) {
            return self.excuse(invariant, reason);
        }

        let at = self.sim.elapsed();
        let what = short_ids(&what);
        self.sim.record(&format!("violated {invariant:?}: {what}"));
        self.note(|| format!("violation of {invariant:?}: {what}"));
        self.violation.get_or_insert(Violation { invariant, what, at });
    }

    /// Counts a check, and records a violation if `holds` is false.
    pub(crate) fn check(
        &mut self,
        invariant: Invariant,
        holds: bool,
        what: impl FnOnce() -> String,
    ) {
        self.counts.checks += 1;
        self.checks(invariant);
        if !holds {
            self.violated(invariant, what());
        }
    }

    pub(crate) fn sometimes(&mut self, name: &'static str) {
        debug_assert!(is_known(name), "{name} is not in the table of situations");
        *self.sometimes.entry(name).or_default() += 1;
    }
}

pub(crate) fn hash(state: u64, bytes: &[u8]) -> u64 {
    let mut hash = state ^ 0xcbf2_9ce4_8422_2325;
    for chunk in bytes.chunks(8) {
        let word = chunk.iter().rev().fold(0, |word, &byte| (word << 8) | u64::from(byte));
        hash = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        hash ^= hash >> 29;
    }
    hash ^ (bytes.len() as u64)
}

/// The position at which the log of a new cluster begins.
pub(crate) const ORIGIN: LogId = LogId { term: 1, index: 1 };
