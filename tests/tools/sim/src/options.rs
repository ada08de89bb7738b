//! The options of a run, drawn from its seed: sizes, timings, rates, and the kinds of faults that
//! may occur (swarm testing).

mod draw;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki::runtime::sim::Link;
use kontiki::{Config, JoinPolicy, Limits, SessionLimits};
use serde::{Deserialize, Serialize};

pub(crate) use self::draw::draw_limits;
use crate::disk_options::DiskOptions;
use crate::features::lost_disks::LossLimit;
use crate::features::witness;
pub use crate::kinds::Kind;
use crate::outgrowth::Outgrowth;
use crate::releases::NEWEST_RELEASE;
use crate::sessions::SessionOptions;
use crate::trials::Trial;
use crate::unknown_peers::UNKNOWN_NAME;

/// All options of a run except its faults. The seed and the options determine the run.
///
/// Fields that a saved case leaves out have their default: three servers, four clients, no faults.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[non_exhaustive]
#[serde(default)]
pub struct Options {
    /// The seed of all random numbers.
    pub seed: u64,
    /// The number of voters at the start.
    pub voters: u64,
    /// The number of other servers, which may join.
    pub spares: u64,
    /// The number of groups, if each server is a host. 0 in runs with a single group.
    pub groups: u64,
    /// `true` if every other group has only two replicas.
    pub has_small_groups: bool,
    /// `true` if the servers find each other with a list of addresses, and the library chooses
    /// their ids. Otherwise, their ids are fixed, and they call `bootstrap` or `join`.
    pub has_list: bool,
    /// The number of clients.
    pub clients: u64,
    /// The number of keys that clients use.
    pub keys: u64,
    /// The average pause of a client between two operations, in milliseconds.
    pub think_ms: u64,
    /// The number of commands that a client sometimes proposes at once.
    pub burst: usize,
    /// The number of commands that a client sometimes proposes with one call, or 0 for none.
    pub unit_commands: u32,
    /// `true` if clients sometimes drop a call before it ends, and continue.
    pub drops_calls: bool,
    /// The time during which faults occur, in milliseconds of virtual time.
    pub faults_ms: u64,
    /// The kind of storage.
    pub disk: DiskKind,
    /// The size of the disks, and the settings that concern them.
    pub disks: DiskOptions,
    /// Set if the state outgrows small disks after the faults. The run ends with the way out.
    pub outgrowth: Option<Outgrowth>,
    /// The kind of transport.
    pub network: NetworkKind,
    /// `true` if an operator uses the HTTP API of the servers during the run.
    pub http: bool,
    /// The tick of the servers, in milliseconds.
    pub tick_ms: u64,
    /// The election timeout in ticks. Heartbeats are sent every tenth of it, but at most once per
    /// tick.
    pub election_ticks: u64,
    /// The number of entries after which a snapshot is taken.
    pub snapshot_after: u64,
    /// `true` if that number is only a minimum, and a snapshot also waits until the log is as
    /// expensive. This is the library's default schedule, with every state counting as large.
    pub snapshot_by_cost: bool,
    /// The age at which a snapshot is replaced, in milliseconds, or 0 for no limit.
    pub snapshot_after_ms: u64,
    /// The number of entries that stay in the log after a compaction.
    pub trailing: u64,
    /// The time that a state machine needs to write or read a snapshot, in milliseconds.
    pub snapshot_ms: u64,
    /// `true` if the state machines are durable.
    pub durable_state: bool,
    /// `true` if the state machines are databases that sync, so that servers write marks. Only with
    /// `batches`.
    pub database: bool,
    /// `true` if the state machines of the newest release have a companion. Only with `batches`.
    pub companions: bool,
    /// The additional duration of a read from a log, at most, in microseconds.
    pub read_us: u64,
    /// The size of a log segment in bytes.
    pub segment_bytes: u64,
    /// The maximum number of unacknowledged appends for each follower.
    pub appends_in_flight: usize,
    /// The maximum size of the entries in one append, in bytes.
    pub append_bytes: u64,
    /// The maximum size of the entries in memory, in bytes.
    pub cache_bytes: u64,
    /// The maximum number of pending requests of a server.
    pub waiting_requests: usize,
    /// The maximum number of received messages in the queue of a server.
    pub inbound_messages: usize,
    /// Internal limits of the library that differ from their defaults, by name.
    pub limits: BTreeMap<String, usize>,
    /// The bandwidth of each link in bytes per second, or 0 for no limit. It is low because all
    /// sizes in a run are small. A link then needs a realistic time to send its queue.
    pub bytes_per_second: u64,
    /// The maximum number of queued bytes for a link with limited bandwidth.
    pub queue_bytes: usize,
    /// The number of snapshots that a server keeps.
    pub snapshots_to_keep: usize,
    /// `true` if the newer releases store several commands in one entry of the log.
    pub batches: bool,
    /// One in this many commands requests a lease, which expires by the time in the log. 0 for
    /// none.
    pub lease_every: u64,
    /// The maximum duration of these leases, in milliseconds.
    pub max_lease_ms: u64,
    /// `true` if the state machines take part in comparisons of their states.
    pub compare_states: bool,
    /// `true` if a fault corrupts the state of one server. Only with `compare_states`.
    pub corrupts_state: bool,
    /// `true` if leaders confirm reads without messages.
    pub lease_reads: bool,
    /// `true` if evidence that the leader is gone shortens the wait for an election.
    pub fast_elections: bool,
    /// `true` if servers wait for their pending commands before a planned restart.
    pub drains: bool,
    /// `true` if the servers have different priorities as leader.
    pub priorities: bool,
    /// The minimum number of voters that autopilot keeps, or `None` if it removes no servers.
    pub min_quorum: Option<u64>,
    /// Sessions in which clients repeat commands, or `None` if each command is proposed once.
    pub sessions: Option<SessionOptions>,
    /// The number of bytes that are added to each command.
    pub command_bytes: usize,
    /// The number of bytes that are added to each response of the state machine.
    pub response_bytes: usize,
    /// The maximum size of pending commands and of kept responses of a server, in bytes.
    pub waiting_bytes: usize,
    /// The number of bytes that are added to each snapshot.
    pub state_bytes: usize,
    /// The number of files and connections that a server can have open in addition to those that it
    /// always needs, or 0 for no limit.
    pub spare_descriptors: usize,
    /// The number of threads that run the tasks of a server, or 0 for one thread per task.
    pub threads: usize,
    /// The interval in which one or two faults occur, in milliseconds.
    pub fault_every_ms: u64,
    /// The probability that a message is lost, in millionths.
    pub loss_ppm: u32,
    /// The probability that a message arrives twice, in millionths.
    pub duplication_ppm: u32,
    /// The probability that a message arrives at another server, in millionths.
    pub misdelivery_ppm: u32,
    /// The probability that a message arrives again much later, in millionths.
    pub echo_ppm: u32,
    /// The probability that an unknown peer repeats a request in its own name, in millionths.
    pub stranger_ppm: u32,
    /// The average time between two unknown hosts that request to join, in milliseconds, or 0 for
    /// none. Only runs with connections have them.
    pub unknown_host_ms: u64,
    /// The probability that a chunk of a connection has a flipped bit, in millionths.
    pub flips_ppm: u32,
    /// The minimum delay of a message, in microseconds.
    pub min_delay_us: u64,
    /// The maximum delay of a message, in microseconds.
    pub delay_us: u64,
    /// `true` if the name of each server has two addresses, of which the first receives no packets.
    /// Only connections use names.
    pub has_lost_addresses: bool,
    /// The duration of each lookup of a name, in milliseconds.
    pub lookup_ms: u64,
    /// The size at which a log that no snapshot can shorten is full, in bytes.
    pub max_log_bytes: u64,
    /// `true` if servers need a secret to join.
    pub has_join_secret: bool,
    /// The kinds of faults that occur.
    pub kinds: BTreeSet<Kind>,
    /// The situations at the end of the run. Each occurs only if the other options permit it.
    pub trials: BTreeSet<Trial>,
    /// `true` if there are no faults, but the clients of each server propose more commands than the
    /// leader accepts.
    pub is_overloaded: bool,
    /// `true` if the run ends as soon as the healed cluster serves and agrees.
    pub is_short: bool,
    /// Set if servers that lose their disks take their places back without an operator.
    pub lost_disks: Option<LossLimit>,
    /// `true` if there are two voters and a witness.
    pub witness: bool,
    /// The share of the operations on the witness's store that are lost, late, repeated or
    /// misleading, in percent.
    pub store_fault_percent: u8,
    /// `true` if the witness's store ignores the condition of a compare-and-swap.
    pub store_ignores_conditions: bool,
    /// Makes one seed in a hundred fail on purpose, to check that failures are reported.
    pub canary: bool,
}

impl Default for Options {
    /// Returns the options of a run with three voters, four clients and no faults.
    ///
    /// For most numbers, 0 switches the feature, fault or limit off.
    fn default() -> Self {
        Self {
            seed: 0,
            voters: 3,
            spares: 0,
            groups: 0,
            has_small_groups: false,
            has_list: false,
            clients: 4,
            keys: 4,
            think_ms: 200,
            burst: 1,
            unit_commands: 0,
            drops_calls: false,
            faults_ms: 60_000,
            disk: DiskKind::Objects,
            disks: DiskOptions::default(),
            outgrowth: None,
            network: NetworkKind::Messages,
            http: false,
            tick_ms: 50,
            election_ticks: 10,
            snapshot_after: 100,
            snapshot_by_cost: false,
            snapshot_after_ms: 0,
            trailing: 10,
            snapshot_ms: 0,
            durable_state: false,
            database: false,
            companions: false,
            read_us: 0,
            segment_bytes: 64 << 10,
            appends_in_flight: 256,
            append_bytes: 1 << 20,
            cache_bytes: 1 << 20,
            waiting_requests: 512,
            inbound_messages: 4_096,
            limits: BTreeMap::new(),
            bytes_per_second: 0,
            queue_bytes: 64 << 20,
            snapshots_to_keep: 1,
            batches: false,
            lease_every: 0,
            max_lease_ms: 25_000,
            compare_states: false,
            corrupts_state: false,
            lease_reads: false,
            fast_elections: false,
            drains: false,
            priorities: false,
            min_quorum: None,
            sessions: None,
            command_bytes: 0,
            response_bytes: 0,
            waiting_bytes: 64 << 20,
            state_bytes: 0,
            spare_descriptors: 0,
            threads: 0,
            fault_every_ms: 5_000,
            loss_ppm: 0,
            duplication_ppm: 0,
            misdelivery_ppm: 0,
            echo_ppm: 0,
            stranger_ppm: 0,
            unknown_host_ms: 0,
            flips_ppm: 0,
            min_delay_us: 200,
            delay_us: 5_000,
            has_lost_addresses: false,
            lookup_ms: 0,
            max_log_bytes: Config::default().max_log_bytes,
            has_join_secret: false,
            kinds: BTreeSet::new(),
            trials: BTreeSet::new(),
            is_overloaded: false,
            is_short: false,
            lost_disks: None,
            witness: false,
            canary: false,
            store_fault_percent: 0,
            store_ignores_conditions: false,
        }
    }
}

/// The storage of logs and snapshots.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum DiskKind {
    /// The file stores, on simulated files.
    Bytes,
    /// Objects in memory, which lose data that was not synced. Much faster.
    #[default]
    Objects,
}

/// The transport.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum NetworkKind {
    /// Whole messages, which can be lost, duplicated, delayed and reordered.
    #[default]
    Messages,
    /// The TCP transport over simulated connections.
    Streams,
}

impl Options {
    /// Returns the maximum number of open files and connections of a server, or `None` without a
    /// limit.
    pub(crate) fn max_descriptors(&self) -> Option<usize> {
        let others = self.servers().count() - 1;
        let each_way = others + self.discovery_connections();
        let connections = if self.network.is_streams() { 2 * each_way } else { 0 };
        let files = if self.disk == DiskKind::Bytes { FILES } else { 0 };
        let spare = self.spare_descriptors;
        (spare > 0).then_some(connections + files + spare)
    }

    /// Returns the number of connections that servers without a cluster open to each other.
    pub(crate) fn discovery_connections(&self) -> usize {
        if self.has_list { self.servers().count() - 1 } else { 0 }
    }

    /// Switches off these kinds of faults, and resets their options.
    pub fn switch_off(&mut self, kinds: &[Kind]) {
        self.kinds.retain(|kind| !kinds.contains(kind));
        if kinds.contains(&Kind::Membership) {
            self.min_quorum = None;
        }
        if kinds.contains(&Kind::Wipe) {
            self.lost_disks = None;
        }
        if kinds.contains(&Kind::Message) {
            self.loss_ppm = 0;
            self.duplication_ppm = 0;
            self.misdelivery_ppm = 0;
            self.echo_ppm = 0;
            self.flips_ppm = 0;
        }
    }

    /// Returns the election timeout of the servers.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.tick_ms * self.election_ticks)
    }

    pub(crate) fn election_ms(&self) -> u64 {
        self.tick_ms * self.election_ticks
    }

    pub(crate) fn request_timeout(&self) -> Duration {
        5 * self.election_timeout()
    }

    /// Returns `false` if low limits let a server drop the responses for late callers, or late
    /// requests.
    pub(crate) fn keeps_responses(&self) -> bool {
        let lossy = ["max_recent_responses", "max_requests_out_of_order"];
        self.waiting_bytes >= Self::default().waiting_bytes
            && !lossy.iter().any(|name| self.limits.contains_key(*name))
    }

    /// Returns whether a few simultaneous reads can reach `max_pending_requests`.
    pub(crate) fn has_low_request_limit(&self) -> bool {
        self.waiting_requests < Self::default().waiting_requests
    }

    /// Returns `false` if a server loses some messages because its queue is short.
    pub(crate) fn keeps_messages(&self) -> bool {
        self.inbound_messages >= Self::default().inbound_messages
    }

    /// Returns whether followers keep up with the clients while there is no fault.
    pub(crate) fn is_fast(&self) -> bool {
        let has_limits = !self.limits.is_empty() || self.inbound_messages < 100;
        let sends_little = self.append_bytes < 1_000 || self.appends_in_flight < 8;
        let is_busy = self.snapshot_ms > 5 || self.read_us > 2_000 || self.threads == 1;
        self.bytes_per_second == 0 && !has_limits && !sends_little && !is_busy
    }

    /// Returns the time in which a server restores its state and connects to all others.
    pub(crate) fn max_start_time(&self) -> Duration {
        self.max_connection_time() + Duration::from_millis(4 * self.snapshot_ms)
    }

    /// Returns the maximum delay of a message.
    pub(crate) fn max_message_delay(&self) -> Duration {
        let has_late_messages = self.has(Kind::Message) || self.has(Kind::Partition);
        let is_slow = self.bytes_per_second > 0 || self.lookup_ms > 0;
        Duration::from_secs(if has_late_messages || is_slow { 11 } else { 1 })
    }

    /// Returns the time in which a server connects to all others. One thread may execute all
    /// lookups of host names.
    pub(crate) fn max_connection_time(&self) -> Duration {
        self.max_message_delay()
            + Duration::from_millis(self.lookup_ms * self.servers().count() as u64)
    }

    /// Returns the properties of the simulated connections between two servers.
    pub(crate) fn link(&self, faulty: bool) -> Link {
        let flips_ppm = if faulty { self.flips_ppm } else { 0 };
        let min = Duration::from_micros(self.min_delay_us);
        let latency = min..min + Duration::from_micros(800);
        Link { latency, bytes_per_second: self.bytes_per_second, flips_ppm, ..Link::default() }
    }

    pub(crate) fn has(&self, kind: Kind) -> bool {
        self.kinds.contains(&kind)
    }

    /// Returns the numbers of all servers, including those that may join.
    pub(crate) fn servers(&self) -> std::ops::RangeInclusive<u64> {
        1..=self.voters + self.spares
    }

    /// Returns the internal limits of the servers, which also count how often each is reached.
    pub(crate) fn limits(&self) -> Limits {
        let mut limits = Limits::default();
        for (name, limit) in limits.all_mut() {
            if let Some(&max) = self.limits.get(name) {
                limit.set_max(max);
            }
        }
        if self.snapshot_by_cost {
            limits.max_commands_after_snapshot.set_max(self.snapshot_after as usize);
            limits.max_small_state_bytes.set_max(1);
        }
        limits
    }

    /// Returns the version of kontiki's data that a release supports.
    pub(crate) fn kontiki_version(&self, release: u32) -> u32 {
        if !self.batches {
            return 1;
        }
        if !self.has(Kind::Upgrade) {
            return NEWEST_DATA_VERSION;
        }

        // Release 2 is one version short of a feature of the run, so that an upgrade activates it.
        match release {
            1 => 1,
            2 if self.lease_every > 0 => 2,
            2 if self.database => 3,
            2 if self.witness => 5,
            // With companions, the last upgrade adds only the envelopes.
            2 if !self.companions => witness::VERSION,
            _ => NEWEST_DATA_VERSION,
        }
    }

    /// Returns whether the state machines of a release have a companion. The library itself raises
    /// the version of such a server.
    pub(crate) fn has_companion(&self, release: u32) -> bool {
        self.companions && self.batches && (release == NEWEST_RELEASE || !self.has(Kind::Upgrade))
    }

    /// Returns the configuration that all servers of the run share.
    pub(crate) fn config(&self) -> Config {
        let mut config = Config::default();
        self.configure_timing(&mut config);
        self.configure_storage(&mut config);
        self.configure_queues(&mut config);
        self.configure_features(&mut config);
        config
    }

    fn configure_timing(&self, config: &mut Config) {
        let heartbeat_ticks = u32::try_from(self.election_ticks / 10).unwrap_or(1).max(1);
        config.tick = Duration::from_millis(self.tick_ms);
        config.heartbeat_interval = config.tick * heartbeat_ticks;
        config.election_timeout = self.election_timeout();
        config.request_timeout = self.request_timeout();
        config.check_witness_every = witness::TIMEOUTS_PER_CHECK * self.election_timeout();

        if self.has(Kind::Application) {
            config.apply_stall_timeout = 2 * self.election_timeout();
        }
    }

    fn configure_storage(&self, config: &mut Config) {
        if !self.snapshot_by_cost || self.snapshot_after == 0 {
            config.snapshot_after_entries = self.snapshot_after;
        }
        config.snapshot_after_time = Duration::from_millis(self.snapshot_after_ms);
        config.min_snapshot_interval = Duration::ZERO;
        config.snapshots_to_keep = self.snapshots_to_keep;

        config.trailing_entries = self.trailing;
        if self.database && !self.has(Kind::Upgrade) {
            // Only checkpoints let a transfer exceed this limit.
            config.max_trailing_bytes = 200 * self.trailing;
        } else {
            config.max_log_bytes = self.max_log_bytes;
        }

        config.fsync_watermark = self.disks.fsync_watermark && self.disk == DiskKind::Bytes;
        if self.disks.scrub_timeouts > 0 {
            config.scrub_every = self.disks.scrub_timeouts * self.election_timeout();
        }
    }

    fn configure_queues(&self, config: &mut Config) {
        config.max_inflight_appends = self.appends_in_flight;
        config.max_append_bytes = self.append_bytes;
        config.max_log_cache_bytes = self.cache_bytes;
        config.max_pending_requests = self.waiting_requests;
        config.max_inbound_messages = self.inbound_messages;
        config.max_pending_bytes = self.waiting_bytes;

        if self.waiting_bytes < config.max_command_bytes || self.bytes_per_second > 0 {
            // The amount of data that is sent at once depends on the largest command.
            config.max_command_bytes = self.command_bytes + MAX_COMMAND_BYTES;
        }
    }

    fn configure_features(&self, config: &mut Config) {
        config.kontiki_version = self.kontiki_version(NEWEST_RELEASE);
        config.lease_reads = self.lease_reads;
        config.fast_elections = self.fast_elections;
        config.exactly_once = self.sessions.is_some();
        config.sessions = self.sessions.map(SessionLimits::from).unwrap_or_default();
        config.replace_lost_after = match self.lost_disks {
            Some(_) => self.replace_lost_after(),
            // An operator replaces the servers that have lost their data.
            None => Duration::ZERO,
        };

        let policy = JoinPolicy::new().with_approval(|member| member.name != UNKNOWN_NAME);
        config.join_policy =
            if self.has_join_secret { policy.with_secret(JOIN_SECRET) } else { policy };
    }
}

/// The time after which servers close unused connections.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The secret that servers need to join.
const JOIN_SECRET: &str = "a secret of the simulator";
/// The maximum size of the simulator's own commands, without the bytes that are added.
const MAX_COMMAND_BYTES: usize = 100;
/// The maximum number of open files of a server's stores: ten for the log, the others for snapshots
/// that are written, received and sent.
const FILES: usize = 16;

/// The version of kontiki's data that the library supports without a companion.
const NEWEST_DATA_VERSION: u32 = 10;
