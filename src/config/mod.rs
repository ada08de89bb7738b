//! Configuration of a node.

mod ignored;
pub(crate) mod join_policy;
pub(crate) mod settings;
pub(crate) mod snapshot_schedule;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::common::id::NodeId;
use crate::common::limits::Limits;
use crate::common::version::Version;
use crate::config::join_policy::JoinPolicy;
use crate::membership::{MAX_MEMBERSHIP_BYTES, MAX_METADATA_BYTES, MAX_TEXT_BYTES, Member, Role};
use crate::state::sessions::SessionLimits;
use crate::storage::Entry;
use crate::witness::Witness;

/// Configuration of a node.
///
/// The defaults suit servers in one data center. Use the same `tick`, `heartbeat_interval` and
/// `election_timeout` on all members of a cluster.
///
/// ```
/// use std::time::Duration;
///
/// use kontiki::Config;
///
/// // Always end with the defaults, because later versions add fields.
/// let config = Config { request_timeout: Duration::from_secs(30), ..Config::default() };
/// // This also adjusts `tick` and `heartbeat_interval`, which must fit the timeout.
/// let config = config.with_election_timeout(Duration::from_secs(3));
/// ```
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users set fields with the update syntax")]
pub struct Config {
    /// The id of this server, used at its first start. Default: `None`, which selects a random id.
    ///
    /// The id is stored with the log. Keep the default, except in tests. A server that has lost its
    /// log must not return with its old id, because it could vote against entries that it has
    /// forgotten. A server with a fixed id needs a new token each time it [forms a
    /// cluster](crate::Raft::bootstrap), and cannot rejoin under that id after it has lost its log.
    pub id: Option<NodeId>,
    /// A human-readable name, which appears in logs and in the operator API. Default: empty. The
    /// [builder](crate::Builder) uses the address if there is no name.
    pub name: String,
    /// The address at which other servers reach this one. The format depends on the transport. The
    /// [builder](crate::Builder) always uses the address of the transport.
    ///
    /// After a restart with another address, the server updates the membership itself. The same
    /// applies to [`name`](Self::name) and [`metadata`](Self::metadata), unless they are empty.
    pub address: String,
    /// Data for the application that all servers see in [`Member::metadata`]. Default: empty.
    /// [`Raft::configure`](crate::Raft::configure) changes it while the server runs.
    pub metadata: BTreeMap<String, String>,
    /// The newest version of the application's commands that this release of the application
    /// supports. Default: 1.
    ///
    /// Increase it in each release that adds or changes commands, and call
    /// [`Raft::ensure_version`](crate::Raft::ensure_version) before you propose one of them. With a
    /// typed [`Node`](crate::Node), set `State::VERSION` instead.
    pub application_version: u32,
    /// The role that this server gets when it joins a cluster. Default: [`Role::Voter`].
    ///
    /// A learner receives all data and serves reads, but does not vote. It cannot be one of the
    /// servers in [`cluster`](Self::cluster).
    pub role: Role,
    /// How much this server is preferred as leader. Default: 0.
    ///
    /// A leader transfers its leadership to a voter with a higher priority after that voter has
    /// kept up for five election timeouts. The priority never prevents an election.
    pub priority: i32,
    /// The peer addresses of the servers that form the cluster, including this one. Default: empty.
    ///
    /// Start all of these servers with the same list. At their first start, they form a cluster. A
    /// server that is started later joins the cluster that it finds at one of the addresses. Once a
    /// server is part of a cluster, it uses the list only to find members that have moved, so an
    /// application can always pass it.
    ///
    /// To correct a list before the cluster exists, restart each server that has a wrong one.
    ///
    /// The list must contain [`address`](Self::address) with the same spelling, unless this server
    /// joins later. It must also contain another server: a server that has lost its disk would
    /// otherwise form a second cluster. For a cluster of one server, use
    /// [`Builder::single_server`](crate::Builder::single_server) instead.
    pub cluster: Vec<String>,
    /// The path of the [permit](crate::guide::new_cluster#the-permit) with which the servers of
    /// [`cluster`](Self::cluster) form a new one. Default: `new-cluster` in the data directory.
    ///
    /// Set it if this server has its own stores and no data directory. The file must be on the
    /// volume of the stores, and the server must be able to delete it. With this setting, the
    /// permit is also needed on loopback. Requires the feature `storage-file`.
    pub permit_file: Option<PathBuf>,
    /// Restricts which servers may join the cluster. A joining server needs the same secret in its
    /// own policy. Default: every server that reaches the peer port may join.
    pub join_policy: JoinPolicy,
    /// Whether the state of a cluster or of a backup may replace
    /// [data from before kontiki](crate::StateMachine::has_existing_data). Default: `false`.
    ///
    /// Set it if this server has only a copy of the data, or if `restore` sets the data aside. The
    /// server then joins an existing cluster, but still forms none together with other servers.
    pub discard_existing_data: bool,
    /// The time after which a server without data replaces the unresponsive voter whose address and
    /// name it has. Default: 2 minutes. Zero switches this off. The value of the leader counts.
    ///
    /// Choose more time than a disk may need to be mounted. It begins again with each new leader.
    /// The [guide](crate::guide::lost_disks) lists the other conditions.
    pub replace_lost_after: Duration,
    /// The store of the [witness](crate::guide::witness), which lets one of two servers continue
    /// alone. Default: `None`. Both servers need the same one, and a [`Host`](crate::Host) rejects
    /// it.
    ///
    /// The leader adds the witness when the cluster has two voters, unless it was removed before.
    pub witness: Option<Arc<dyn Witness>>,
    /// The time between two checks of the witness. Default: 10 minutes. The minimum is an election
    /// timeout.
    ///
    /// A check replaces the object, so that an image of a disk from before it gets no vote. Between
    /// the checks, both servers read the object every ten seconds, to notice a failed store.
    pub check_witness_every: Duration,
    /// The resolution of all durations below. Default: 50 ms. Minimum: 1 ms.
    pub tick: Duration,
    /// The interval between two heartbeats of the leader. Default: 100 ms. Minimum: one tick.
    pub heartbeat_interval: Duration,
    /// The minimum time for which a leader must be unresponsive before an election. Default: 1 s.
    ///
    /// The voters then take turns, and later wait for a random time of up to twice this value. Set
    /// it to at least ten times the sum of a network round trip and an fsync. Lower values detect
    /// failures faster, but cause elections when the network or the disk is slow.
    ///
    /// [`with_election_timeout`](Self::with_election_timeout) also adjusts the two intervals above.
    pub election_timeout: Duration,
    /// Whether the voters elect a leader before the election timeout, if a quorum has evidence that
    /// the process or machine of the old one is gone, or if all have restarted. Default: `true`.
    ///
    /// A proxy or a firewall that refuses connections can then cause an election, and so can a
    /// short failure of the leader's link. The guide explains
    /// [when to switch this off](crate::guide::failover).
    #[doc(alias("ForgetLeader", "failover"))]
    pub fast_elections: bool,
    /// The maximum duration of a request, such as a command or a linearizable read. Default: 10 s.
    /// Maximum: one day. A read that waits for a
    /// [membership change](crate::StateMachine::membership_changed) during a restore may take three
    /// times as long.
    pub request_timeout: Duration,
    /// The time for which [`Raft::run_until`](crate::Raft::run_until) waits for pending commands
    /// before it shuts the node down. Default: 2 s.
    pub drain_timeout: Duration,
    /// Whether the leader confirms linearizable reads without messages while its lease is valid.
    /// Default: `false`.
    ///
    /// Set it on all servers. A restarted server then does not vote for one
    /// [`election_timeout`](Self::election_timeout), unless leadership is transferred.
    ///
    /// Reads are linearizable only if clocks behave: the speeds of two clocks may differ by at most
    /// 20 %, and a clock must not stop while its machine is suspended. `Instant` does stop on
    /// Linux and macOS. Do not use this setting on machines that are suspended, or migrated while
    /// they run.
    ///
    /// Before you switch it off on a server or lower its election timeout, stop the server for at
    /// least the old election timeout.
    #[doc(alias("LeaseRead"))]
    pub lease_reads: bool,
    /// Whether [`propose`](crate::Raft::propose) and
    /// [`propose_many`](crate::Raft::propose_many) retry commands themselves until their outcome is
    /// known, and apply them once. Default: `false`.
    ///
    /// The node then proposes its commands in a [session](crate::Raft::register_session). If the
    /// future of a command is dropped, the node continues to retry the command until its deadline,
    /// and stops only afterwards, unless it is [shut down](crate::Raft::shutdown).
    pub exactly_once: bool,
    /// The limits of the sessions that are registered at this server.
    pub sessions: SessionLimits,
    /// The maximum size of a command in bytes. Default: 1 MiB. The id of a command in a session
    /// counts 24 bytes.
    ///
    /// A higher limit lowers [`max_inflight_appends`](Self::max_inflight_appends), even if all
    /// commands are small: a node assumes that each append could be as large as this.
    pub max_command_bytes: usize,
    /// The maximum size of the entries in one append message. Default: 1 MiB. A single larger entry
    /// is sent alone.
    ///
    /// Very small entries take up to three times as much space in the message as they count here,
    /// and the transport must support that. On a slow network, choose a limit that the leader can
    /// send in a quarter of [`election_timeout`](Self::election_timeout), because its heartbeats
    /// wait for the message before them.
    pub max_append_bytes: u64,
    /// The maximum number of append messages that a follower has not acknowledged. Default: 32.
    ///
    /// A node uses a lower limit if these messages could fill more than half of the transport's
    /// queue for one peer.
    pub max_inflight_appends: usize,
    /// The maximum total size of pending commands. Default: 64 MiB. Each command counts 256 bytes
    /// more than its size.
    ///
    /// When the limit is reached, new commands fail with
    /// [`ProposeError::Overloaded`](crate::ProposeError::Overloaded). A leader also accepts
    /// no commands while it has this many bytes that are not durable yet.
    ///
    /// A low limit can cause unknown outcomes on a congested link. A follower may apply a forwarded
    /// command before it learns the command's position. It keeps recent responses for that case,
    /// but only up to half of this limit. Clients that retry the lost ones can keep the link
    /// congested, so keep the default, or let the clients back off.
    pub max_pending_bytes: usize,
    /// The maximum number of pending requests, of pending reads, and of requests to other servers
    /// without a response. Default: 65,536.
    pub max_pending_requests: usize,
    /// The maximum number of received messages that are not processed yet. Default: 4,096. Further
    /// messages are dropped.
    pub max_inbound_messages: usize,
    /// The maximum size of recent entries that are kept in memory. Default: 64 MiB.
    pub max_log_cache_bytes: u64,
    /// The number of applied commands after which a snapshot is taken. Default: 8,192. With 0, the
    /// number and the size of the commands cause no snapshots, and neither does a disk that fills
    /// up: take a snapshot on each server after you have deleted data.
    ///
    /// The default is only a minimum, because each snapshot writes the whole state. A state of more
    /// than 1 MiB also waits until the commands since its last snapshot
    ///
    /// - have as many bytes as that snapshot, or
    /// - took twice as long to apply as that snapshot took to write or to restore, or
    /// - fill half of [`max_log_bytes`](Self::max_log_bytes), or
    /// - would no longer stay in the log for [older snapshots](Self::snapshots_to_keep).
    ///
    /// The state may have shrunk, so the wait also ends when commands pause for two seconds, and
    /// after ten minutes or fifty times the duration of a snapshot, whichever is longer. After each
    /// pause that finds no smaller state, the next one needs twice as many commands.
    ///
    /// Any other value is obeyed, whatever a snapshot costs. Unless it is 0, a node also takes a
    /// snapshot before its log [fills the disk](crate::guide::full_disk#how-the-space-is-divided).
    pub snapshot_after_entries: u64,
    /// The size of applied entries after which a snapshot is taken. Default: 256 MiB. Each entry
    /// counts 128 bytes more than its commands. With 0, only
    /// [`snapshot_after_entries`](Self::snapshot_after_entries) applies.
    ///
    /// As there, a large state may wait longer than the default. Any other value is obeyed.
    pub snapshot_after_bytes: u64,
    /// The time after which a snapshot is taken if entries were applied. Default: zero, which
    /// switches this off.
    pub snapshot_after_time: Duration,
    /// Whether a snapshot is decoded before it is stored, and dropped if that fails. Default:
    /// `true`.
    ///
    /// Otherwise, an error in the application could make the state unreadable on all servers. The
    /// check needs memory for a copy of the state. The captured state is dropped before, if the
    /// store can [read back](crate::storage::SnapshotSink::read_back), as files can. The setting
    /// applies to state machines with a [decoder](crate::StateMachine::decoder), such as typed
    /// ones.
    pub check_snapshots: bool,
    /// The maximum size of the log since the last snapshot while snapshots fail. Default: 4 GiB.
    /// Entries count as for [`snapshot_after_bytes`](Self::snapshot_after_bytes).
    ///
    /// The leader then rejects further commands with
    /// [`ProposeError::LogFull`](crate::ProposeError::LogFull), before the disks are full.
    /// [`Status::snapshot_error`](crate::Status::snapshot_error) shows the reason. There is no
    /// limit if [`snapshot_after_entries`](Self::snapshot_after_entries) is 0. A large state
    /// postpones its snapshot until half of this size at most.
    pub max_log_bytes: u64,
    /// The time after which a command that the state machine still applies is reported, in
    /// [`Status::health`](crate::Status::health) and as an event. Default: 60 s.
    ///
    /// The node does not interrupt the command. Its leader transfers the leadership to a server
    /// that has already applied it.
    pub apply_stall_timeout: Duration,
    /// The maximum rate at which this server sends snapshots to others, in bytes per second.
    /// Default: 0, which means no limit. Minimum: 64 KiB.
    ///
    /// Commands that are made during a long transfer must fit in
    /// [`max_trailing_bytes`](Self::max_trailing_bytes). Otherwise, the receiver needs another
    /// snapshot.
    pub max_snapshot_rate: u64,
    /// The minimum time between two snapshots. Default: 5 s.
    ///
    /// Each server delays a snapshot by a random part of this time, so that the servers do not
    /// write at the same moment. A snapshot for a joining server is taken immediately.
    /// So is a [checkpoint](crate::StateMachine::sync) after
    /// [`snapshot_after_bytes`](Self::snapshot_after_bytes).
    pub min_snapshot_interval: Duration,
    /// The number of snapshots to keep. Default: 1. Two [checkpoints](crate::StateMachine::sync)
    /// stay.
    ///
    /// The log then keeps all entries after the oldest one, up to
    /// [`max_trailing_bytes`](Self::max_trailing_bytes). If the newest snapshot is corrupt, the
    /// node starts from the one before.
    pub snapshots_to_keep: usize,
    /// The number of commands before a snapshot that stay in the log, for followers that are
    /// slightly behind. Default: 10,240. Before a [checkpoint](crate::StateMachine::sync), a
    /// million entries stay.
    pub trailing_entries: u64,
    /// The maximum size of the entries that stay in the log before a snapshot. Default: 512 MiB.
    /// Entries count as for [`snapshot_after_bytes`](Self::snapshot_after_bytes).
    ///
    /// It limits [`trailing_entries`](Self::trailing_entries), and the entries that a leader keeps
    /// for a follower that receives a snapshot, or has needed several. It counts from the start of
    /// the transfer. Without these entries, the follower would need another snapshot afterwards. A
    /// state of 2 GB takes 16 s over a link of 1 Gbit/s, so the default is enough for 32 MB of
    /// commands per second. On a nearly full disk, fewer entries stay.
    pub max_trailing_bytes: u64,
    /// Whether each write to a log in files also waits for an fsync of its watermark, which records
    /// where the log ends. Default: `false`. In a [`Host`](crate::Host), it applies to all groups,
    /// even if only one of them sets it.
    ///
    /// By default, that fsync follows about 100 ms later. If the power fails in between, and the
    /// disk also corrupts the newest record, the server takes it for an incomplete write, and can
    /// [lose an acknowledged command](crate::guide::guarantees#data-loss-and-split-brain). With
    /// `true`, it reports the corruption instead, but each write needs two fsyncs in a row.
    pub fsync_watermark: bool,
    /// The maximum time between two verifications of the snapshots, and of a log in files. Default:
    /// one day. Zero switches scrubbing off.
    ///
    /// Each pass begins at a random time in the second half of the interval, and reads at most
    /// 16 MiB per second. The node replaces [corrupt files](crate::EventKind::CorruptionFound) by
    /// a snapshot of its state. It does not verify the database of a state machine. An older
    /// snapshot whose metadata is corrupt is only logged.
    #[doc(alias("bit rot", "scrubbing"))]
    pub scrub_every: Duration,
    /// The seed of all random decisions of the node. Default: `None`, which takes it from the
    /// runtime. Set it for reproducible tests.
    pub seed: Option<u64>,
    /// Internal limits, which only the simulator changes. Not part of the API.
    #[doc(hidden)]
    pub limits: Arc<Limits>,
    /// The newest version of kontiki's data that this server supports. A companion raises the
    /// default. Tests change it to simulate other releases. Not part of the API.
    #[doc(hidden)]
    pub kontiki_version: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            id: None,
            name: String::new(),
            address: String::new(),
            metadata: BTreeMap::new(),
            priority: 0,
            application_version: 1,
            role: Role::Voter,

            cluster: Vec::new(),
            permit_file: None,
            join_policy: JoinPolicy::new(),
            discard_existing_data: false,
            replace_lost_after: Duration::from_secs(120),
            witness: None,
            check_witness_every: Duration::from_secs(600),

            tick: Duration::from_millis(50),
            heartbeat_interval: Duration::from_millis(100),
            election_timeout: Duration::from_secs(1),
            fast_elections: true,
            request_timeout: Duration::from_secs(10),
            drain_timeout: Duration::from_secs(2),
            lease_reads: false,
            exactly_once: false,
            sessions: SessionLimits::default(),

            max_command_bytes: 1024 * 1024,
            max_append_bytes: 1024 * 1024,
            max_inflight_appends: 32,
            max_pending_bytes: 64 * 1024 * 1024,
            max_pending_requests: 65_536,
            max_inbound_messages: 4_096,
            max_log_cache_bytes: 64 * 1024 * 1024,

            snapshot_after_entries: DEFAULT_SNAPSHOT_ENTRIES,
            snapshot_after_bytes: DEFAULT_SNAPSHOT_BYTES,
            snapshot_after_time: Duration::ZERO, // Disabled.
            check_snapshots: true,
            max_log_bytes: 4 * 1024 * 1024 * 1024,
            apply_stall_timeout: Duration::from_secs(60),
            max_snapshot_rate: 0, // No limit.
            min_snapshot_interval: Duration::from_secs(5),
            snapshots_to_keep: 1,
            trailing_entries: 10_240,
            max_trailing_bytes: 512 * 1024 * 1024,
            fsync_watermark: false,
            scrub_every: DAY,

            seed: None,
            limits: Arc::default(),
            // The data format that introduced witnesses. Extensions such as kontiki-sqlite raise
            // it.
            kontiki_version: Version::EXACT_VALUES,
        }
    }
}

/// The defaults of the two thresholds for snapshots. Exactly these values let a large state wait.
const DEFAULT_SNAPSHOT_ENTRIES: u64 = 8_192;
pub(crate) const DEFAULT_SNAPSHOT_BYTES: u64 = 256 << 20;

/// The memory of a pending command in addition to its bytes, as counted by
/// [`max_pending_bytes`](Config::max_pending_bytes). Without it, the number of small commands would
/// be unlimited.
pub(crate) const COMMAND_OVERHEAD_BYTES: usize = 256;

/// The maximum size of a message without entries and commands. It contains up to two memberships,
/// the sender and the receiver.
const MESSAGE_OVERHEAD_BYTES: u64 = 2 * MAX_MEMBERSHIP_BYTES as u64 + (4 << 10);

/// The size of an entry without payload in a message: its header and the length of the payload.
const ENTRY_BYTES: u64 = Entry::HEAD_LEN as u64 + 4;

/// The minimum size that the engine counts for a command: its term, index and context.
const ENTRY_COUNTED_BYTES: u64 = 7;

const DAY: Duration = Duration::from_secs(24 * 3600);
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

/// An invalid value in a [`Config`].
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("config: {field} {rule}")]
#[non_exhaustive]
pub struct ConfigError {
    /// The name of the field.
    pub field: &'static str,
    /// The rule that the value violates.
    pub rule: &'static str,
}

/// The timeouts of a valid config, in ticks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticks {
    pub(crate) heartbeat: usize,
    pub(crate) election: usize,
}

impl Config {
    /// Sets [`election_timeout`](Self::election_timeout), and adjusts
    /// [`heartbeat_interval`](Self::heartbeat_interval) to a tenth and [`tick`](Self::tick) to a
    /// twentieth of it, as in the defaults. The tick stays between 1 ms and 1 s.
    ///
    /// With less than 3 ms or more than an hour, a node does not start, and returns a
    /// [`ConfigError`].
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// let config = kontiki::Config::default().with_election_timeout(Duration::from_secs(3));
    /// assert_eq!(config.heartbeat_interval, Duration::from_millis(300));
    /// ```
    #[must_use]
    pub fn with_election_timeout(self, timeout: Duration) -> Self {
        // Rounded up, so that the timeout has at most 20 ticks, and the interval at most two.
        let tick = timeout.saturating_add(Duration::from_nanos(19)) / 20;
        let tick = tick.clamp(Duration::from_millis(1), Duration::from_secs(1));
        let heartbeat_interval = (timeout / 10).max(tick);
        Self { tick, heartbeat_interval, election_timeout: timeout, ..self }
    }

    /// Limits the memory for pending commands and the log to `bytes`. The default limits correspond
    /// to 160 MiB. The state machine needs memory in addition. A leader also needs up to half of
    /// `bytes` for each follower that is far behind.
    ///
    /// This sets [`max_pending_bytes`](Self::max_pending_bytes) and
    /// [`max_log_cache_bytes`](Self::max_log_cache_bytes), and lowers
    /// [`max_command_bytes`](Self::max_command_bytes) and
    /// [`max_append_bytes`](Self::max_append_bytes) to at most 1/64 of `bytes`. With a common
    /// limit, pending commands and the log could block each other.
    ///
    /// ```
    /// let mut config = kontiki::Config::default();
    /// config.limit_memory(32 << 20);
    /// assert_eq!(config.max_command_bytes, 512 << 10);
    /// ```
    pub fn limit_memory(&mut self, bytes: usize) {
        self.max_pending_bytes = bytes / 5 * 2;
        self.max_log_cache_bytes = self.max_pending_bytes as u64;
        let max_message_part = (bytes / 64).max(1);
        self.max_command_bytes = self.max_command_bytes.min(max_message_part);
        self.max_append_bytes = self.max_append_bytes.min(max_message_part as u64);
    }

    /// Returns the time after which a disk or a commit is no longer slow, but hangs.
    pub(crate) fn hang_timeout(&self) -> Duration {
        self.request_timeout.max(2 * self.election_timeout).min(30 * self.election_timeout)
    }

    /// Returns a member with the id `id` and the properties of this configuration.
    pub(crate) fn member(&self, id: NodeId) -> Member {
        Member {
            id,
            name: self.name.clone(),
            address: self.address.clone(),
            role: self.role,
            metadata: self.metadata.clone(),
            priority: self.priority,
            version: self.version(),
        }
    }

    /// Returns an error if a `Host` or one of its groups cannot have this configuration.
    pub(crate) fn check_for_host(&self) -> Result<(), ConfigError> {
        if self.witness.is_some() {
            return invalid("witness", "is not supported with many groups; use three servers");
        }
        Ok(())
    }

    /// Lets this server support envelopes, unless it simulates an older release.
    pub(crate) fn support_envelopes(&mut self) {
        if self.kontiki_version == Version::EXACT_VALUES {
            self.kontiki_version = Version::EXACT_VALUES_AND_ENVELOPES;
        }
    }

    /// Returns the versions that this server announces in the membership, given the cluster's
    /// `active` version. Support for witnesses is announced only if they are in use.
    pub(crate) fn announced_version(&self, active: Version) -> Version {
        let is_used = self.witness.is_some() || active.kontiki >= Version::WITNESS;
        if is_used { self.version() } else { self.version().without_witness() }
    }

    /// Returns the newest versions that this release supports.
    pub(crate) fn version(&self) -> Version {
        Version { kontiki: self.kontiki_version, application: self.application_version }
    }

    /// Returns the maximum size of a message between servers, in bytes.
    ///
    /// A node starts only if its transport can carry such a message
    /// ([`Transport::check`](crate::transport::Transport::check)).
    #[must_use]
    pub fn max_message_bytes(&self) -> u64 {
        // The engine limits the size of appends in its own encoding, not in that of the message.
        let appends = self.max_append_bytes.saturating_mul(ENTRY_BYTES / ENTRY_COUNTED_BYTES);
        appends.saturating_add(self.max_command_bytes as u64).saturating_add(MESSAGE_OVERHEAD_BYTES)
    }

    /// Returns the maximum size of the commands in one proposal or forwarded request, in bytes. A
    /// single larger command is still proposed.
    pub(crate) fn max_proposal_bytes(&self) -> u64 {
        self.max_append_bytes.min(self.limits.max_unwritten_bytes.max() as u64)
    }

    /// Lowers `max_inflight_appends` so that the appends to one follower fill at most half of the
    /// transport's queue.
    pub(crate) fn limit_appends_in_flight(&mut self, queue_bytes: u64) {
        let append_bytes = self.max_append_bytes.max(self.max_command_bytes as u64);
        let fit = usize::try_from(queue_bytes / 2 / append_bytes).unwrap_or(usize::MAX);
        self.max_inflight_appends = self.max_inflight_appends.min(fit.max(1));
    }

    /// Validates the configuration, and converts its timeouts to ticks.
    pub(crate) fn ticks(&self) -> Result<Ticks, ConfigError> {
        self.check()?;
        let in_ticks = |duration: Duration| {
            usize::try_from(duration.as_nanos().div_ceil(self.tick.as_nanos()))
                .unwrap_or(usize::MAX)
        };
        Ok(Ticks {
            heartbeat: in_ticks(self.heartbeat_interval),
            election: in_ticks(self.election_timeout),
        })
    }

    /// Returns an error for the first rule that the configuration violates.
    fn check(&self) -> Result<(), ConfigError> {
        self.check_timing()?;
        let names_file = |path: &PathBuf| path.file_name().and_then(|name| name.to_str()).is_some();
        if !self.permit_file.as_ref().is_none_or(names_file) {
            return invalid("permit_file", "must name a file");
        }
        if !self.join_policy.is_valid() {
            return invalid("join_policy", "must have a secret of at least 16 bytes");
        }
        if self.min_snapshot_interval > DAY {
            return invalid("min_snapshot_interval", "must be at most a day");
        }
        self.check_membership()?;
        self.check_limits()
    }

    /// Checks the timeouts, intervals and rates.
    fn check_timing(&self) -> Result<(), ConfigError> {
        if self.tick < Duration::from_millis(1) {
            return invalid("tick", "must be at least 1 ms");
        }
        if self.heartbeat_interval < self.tick {
            return invalid("heartbeat_interval", "must be at least one tick");
        }

        let two_ticks = self.tick.saturating_mul(2);
        if self.election_timeout < self.heartbeat_interval.saturating_add(two_ticks) {
            return invalid(
                "election_timeout",
                "must be at least two ticks more than heartbeat_interval; \
                 Builder::election_timeout sets both",
            );
        }
        if self.election_timeout.as_secs() > 60 * 60 {
            return invalid("election_timeout", "must be at most an hour");
        }

        if self.apply_stall_timeout.is_zero() {
            return invalid("apply_stall_timeout", "must not be zero");
        }
        let is_rate_limited = self.max_snapshot_rate != 0;
        if is_rate_limited && self.max_snapshot_rate < 64 * 1024 {
            return invalid("max_snapshot_rate", "must be 0 or at least 64 KiB");
        }
        if !(self.tick..=DAY).contains(&self.request_timeout) {
            return invalid("request_timeout", "must be one tick to a day");
        }
        Ok(())
    }

    /// Checks the settings with which this server forms or joins a cluster.
    fn check_membership(&self) -> Result<(), ConfigError> {
        // `cluster` lists the addresses of the servers with which to form or join the cluster.
        let has_cluster = !self.cluster.is_empty();
        if has_cluster && self.cluster.iter().all(|address| *address == self.address) {
            return invalid(
                "cluster",
                "must name another server; use Builder::single_server for a single one",
            );
        }
        if has_cluster && !(1..=1024).contains(&self.address.len()) {
            return invalid("address", "must be 1 to 1024 bytes long if cluster is set");
        }

        if self.application_version == 0 {
            return invalid("application_version", "must not be zero");
        }
        if self.role != Role::Voter && self.cluster.contains(&self.address) {
            return invalid("role", "must be voter if cluster contains the address of this server");
        }

        let cluster_bytes: usize = self.cluster.iter().map(String::len).sum();
        if cluster_bytes > 32 * 1024 {
            return invalid("cluster", "must be at most 32 KiB long");
        }
        if has_cluster && self.id.is_some() {
            return invalid("id", "must be chosen by the library if cluster is set");
        }

        if self.name.len() > MAX_TEXT_BYTES {
            return invalid("name", "must be at most 1024 bytes long");
        }
        let metadata_bytes: usize =
            self.metadata.iter().map(|(key, value)| key.len() + value.len()).sum();
        if metadata_bytes > MAX_METADATA_BYTES {
            return invalid("metadata", "must be at most 4 KiB long");
        }
        Ok(())
    }

    /// Checks the limits of sessions, storage, queues and commands.
    fn check_limits(&self) -> Result<(), ConfigError> {
        const GIB: usize = 1 << 30;

        let has_valid_timeout = (1..=YEAR.as_secs()).contains(&self.sessions.timeout.as_secs());
        if !has_valid_timeout || self.sessions.max_sessions == 0 {
            return invalid(
                "sessions",
                "must have a timeout of 1 s to a year, and permit a session",
            );
        }

        if self.scrub_every > YEAR {
            return invalid("scrub_every", "must be at most a year");
        }
        if self.snapshots_to_keep == 0 {
            return invalid("snapshots_to_keep", "must not be zero");
        }

        if self.max_append_bytes == 0 {
            return invalid("max_append_bytes", "must not be zero");
        }
        if self.max_inflight_appends == 0 {
            return invalid("max_inflight_appends", "must not be zero");
        }
        if self.max_inbound_messages == 0 {
            return invalid("max_inbound_messages", "must not be zero");
        }
        if self.max_pending_requests == 0 {
            return invalid("max_pending_requests", "must not be zero");
        }

        if !(1..=GIB).contains(&self.max_command_bytes) {
            return invalid("max_command_bytes", "must be 1 byte to 1 GiB");
        }
        if self.max_pending_bytes < self.max_command_bytes {
            return invalid("max_pending_bytes", "must be at least max_command_bytes");
        }
        Ok(())
    }
}

fn invalid(field: &'static str, rule: &'static str) -> Result<(), ConfigError> {
    Err(ConfigError { field, rule })
}

#[cfg(test)]
mod tests;
