//! The faults of a run, as data. They are drawn from the seed, and can be printed, saved, edited
//! and shrunk.

use fastrand::Rng;
use kontiki::transport::RaftKind;
use serde::{Deserialize, Serialize};

use crate::database::DatabaseFault;
use crate::evidence;
use crate::features::lost_disks::{Disturbance, Loss, LossStep};
use crate::features::plugins;
use crate::features::witness::WitnessFault;
use crate::half_broken::{self, HalfBroken};
use crate::options::{DiskKind, Kind, NetworkKind, Options};
use crate::overload::{self, Overload};
use crate::random::{Stream, one_in, pick, stream};
use crate::releases::NEWEST_RELEASE;

/// The faults of a run, in order of time.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[expect(clippy::exhaustive_structs, reason = "plans are edited by hand")]
pub struct Plan {
    /// The faults.
    pub faults: Vec<Timed>,
}

/// A fault and its time.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[expect(clippy::exhaustive_structs, reason = "plans are edited by hand")]
pub struct Timed {
    /// The time since the cluster first had a leader, in milliseconds of virtual time.
    pub at_ms: u64,
    /// The fault.
    pub fault: Fault,
}

/// The target of a fault.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "plans are edited by hand")]
pub enum Target {
    /// The current leader, if there is one.
    Leader,
    /// The server with this number.
    Server(u64),
}

/// The moment of a planned crash, usually just after other servers were informed.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "plans are edited by hand")]
pub enum Moment {
    /// The server has acknowledged entries.
    Acknowledged,
    /// The server has requested votes.
    Campaigned,
    /// The server has written a batch with a membership change.
    ChangedMembership,
    /// The server has sent its first message as a leader.
    Elected,
    /// The server has installed a snapshot.
    Installed,
    /// The server has stored a snapshot of the leader, and is about to reset its log to it.
    Installing,
    /// The server has voted for another one.
    Voted,
    /// The server has written an entry with several commands.
    WroteBatch,
    /// The server has written an entry of the library itself, for example of a restoration.
    WroteInternalEntry,
}

/// What happens to a single message, or to the servers that exchange it.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "plans are edited by hand")]
pub enum Effect {
    /// It is lost.
    Lose,
    /// It arrives after many later ones.
    Delay,
    /// Its sender crashes after it was sent.
    CrashSender,
    /// Its receiver crashes before it arrives.
    CrashReceiver,
    /// Its sender is isolated after it was sent.
    IsolateSender,
    /// Its receiver is isolated after it was sent.
    IsolateReceiver,
}

impl Effect {
    pub(crate) const ALL: [Self; 6] = [
        Self::Lose,
        Self::Delay,
        Self::CrashSender,
        Self::CrashReceiver,
        Self::IsolateSender,
        Self::IsolateReceiver,
    ];
}

/// A kind of message that can be lost while others of the same server arrive.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "plans are edited by hand")]
pub enum MessageKind {
    /// Appends.
    Appends,
    /// Responses to appends.
    AppendResponses,
    /// Heartbeats.
    Heartbeats,
    /// Responses to heartbeats.
    HeartbeatResponses,
    /// Vote requests and pre-vote requests.
    Votes,
    /// Responses to vote requests and pre-vote requests.
    VoteResponses,
}

impl MessageKind {
    pub(crate) const ALL: [Self; 6] = [
        Self::Appends,
        Self::AppendResponses,
        Self::Heartbeats,
        Self::HeartbeatResponses,
        Self::Votes,
        Self::VoteResponses,
    ];

    pub(crate) fn of(kind: RaftKind) -> Option<Self> {
        Some(match kind {
            RaftKind::Append => Self::Appends,
            RaftKind::AppendResponse => Self::AppendResponses,
            RaftKind::Heartbeat => Self::Heartbeats,
            RaftKind::HeartbeatResponse => Self::HeartbeatResponses,
            RaftKind::PreVote | RaftKind::Vote => Self::Votes,
            RaftKind::PreVoteResponse | RaftKind::VoteResponse => Self::VoteResponses,
            _ => return None,
        })
    }
}

/// A fault, or an action of an operator.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[expect(clippy::exhaustive_enums, reason = "plans are edited by hand")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Fault {
    /// Adds a server, if it is not a member.
    Add { server: u64 },
    /// Disturbs the `count`th message from now on, without heartbeats. An isolation lasts `ms`.
    AtMessage { count: u64, effect: Effect, ms: u64 },
    /// Writes a backup of all groups at a server.
    BackUpGroups { server: u64 },
    /// Flips a bit on the disk of a server while it is down.
    BitFlip { server: u64 },
    /// Flips a bit on the disk of a running server. If it `must_heal`, all other faults end, and
    /// the server must survive a power failure after it has scrubbed its disk.
    BitRot { server: u64, must_heal: bool },
    /// Makes the next fsync of the directories of a server fail.
    DirectorySyncFails { server: u64, down_ms: u64 },
    /// Overwrites a sector on the disk of a server with another one, while it is down.
    Misdirected { server: u64 },
    /// Lets another program use the files of a server's log whose names contain `part`, so that
    /// they cannot be removed or renamed. The server crashes once during this time.
    FilesInUse { server: u64, part: String, ms: u64 },
    /// Removes a file of a server while it is down.
    FileVanishes { server: u64 },
    /// Cuts the link between `a` and `c`. Both still reach the other servers.
    Bridge { a: u64, c: u64, ms: u64 },
    /// Delays all messages from `from` to `to`, and then delivers them at once.
    Clog { from: u64, to: u64, ms: u64 },
    /// Changes the state of a server without a command. An operator may compare the states at once.
    /// The fault `after_finding` follows when the server learns that it is outvoted.
    CorruptState { target: Target, compares: bool, after_finding: Option<Box<Timed>> },
    /// Crashes a server repeatedly, soon after each start.
    CrashLoop { server: u64, times: u64, period_ms: u64 },
    /// Makes the clock of a server run fast or slow from now on.
    Drift { server: u64, ppm: i32 },
    /// Crashes a server and restarts it.
    Crash { target: Target, down_ms: u64 },
    /// Crashes a server at the next such moment.
    CrashAfter { server: u64, moment: Moment, down_ms: u64 },
    /// Crashes all servers.
    CrashAll { down_ms: u64 },
    /// Crashes a server during the `count`th file operation from now on.
    CrashAtFileOperation { server: u64, count: u64, down_ms: u64 },
    /// Creates a group, if each server has many. The library selects its servers if there are none.
    CreateGroup { group: u64, servers: Vec<u64> },
    /// Demotes a voter to a learner.
    Demote { server: u64 },
    /// Makes the disk of a server full.
    DiskFull { server: u64, ms: u64 },
    /// Ends all other faults, and switches a server off at once if the others have a quorum. They
    /// must then commit commands.
    FailForGood { server: u64 },
    /// Makes the next command fail on every server, until a corrected release starts.
    FailingCommand { panics: bool, ms: u64 },
    /// Makes the state machine of a server hang in its next command.
    HangingCommand { server: u64, ms: u64 },
    /// Leaves little space on the disk of a server, which its log and its snapshots share.
    DiskNearlyFull { server: u64, free_bytes: u64, ms: u64 },
    /// Stalls the disk of a server.
    DiskStuck { server: u64, ms: u64 },
    /// Stops or continues the automatic upgrade of the active version.
    HoldVersion { held: bool },
    /// Interrupts a link periodically.
    Flap { a: u64, b: u64, period_ms: u64, ms: u64 },
    /// Takes an image of the disk of a running server, and plans a `RestoreImage`.
    Image { server: u64, after_ms: u64 },
    /// Isolates a server from all others.
    Isolate { target: Target, ms: u64 },
    /// Isolates a server from all others at the next such moment.
    IsolateAfter { server: u64, moment: Moment, ms: u64 },
    /// Ends all other faults, and switches a host off for good. An operator, who has not noticed
    /// this yet, moves the groups, and then removes it.
    LoseHost { server: u64 },
    /// Drops one kind of message from a server.
    Mute { server: u64, speech: MessageKind, ms: u64 },
    /// Drops all messages from `from` to `to`.
    OneWay { from: u64, to: u64, ms: u64 },
    /// Moves a server to another address, and updates the membership.
    Move { server: u64 },
    /// Pauses a server.
    Pause { target: Target, ms: u64 },
    /// Moves a group to these servers. The first one should lead it.
    PlaceGroup { group: u64, servers: Vec<u64> },
    /// Promotes a learner to a voter.
    Promote { server: u64 },
    /// Makes the next read from the disk of a server fail.
    ReadFails { server: u64, down_ms: u64 },
    /// Removes a member.
    Remove { server: u64 },
    /// Removes a group with all its data.
    RemoveGroup { group: u64 },
    /// Replaces a member with another server, in one step.
    Replace { old: u64, by: u64 },
    /// Shuts a server down and starts it again.
    Restart { target: Target, down_ms: u64 },
    /// Writes a backup at the server `from`, and restores it at `to` after a while.
    Restore { from: u64, to: u64, after_ms: u64 },
    /// Ends all other faults, and sets a server back to its last image if the budget permits it.
    RestoreImage { server: u64 },
    /// Lets each server reach only its two neighbours.
    Ring { ms: u64 },
    /// Restarts the servers one after another.
    RollingRestart { pause_ms: u64 },
    /// Makes the disk of a server slow.
    SlowDisk { server: u64, times: u32, ms: u64 },
    /// Damages the snapshot that the leader reads next, until it restarts.
    SnapshotDamaged,
    /// Separates these servers from all others.
    Split { side: Vec<u64>, ms: u64 },
    /// Makes the disk of a server's state machine full, until the server restarts.
    StateDiskFull { server: u64, down_ms: u64 },
    /// Ends all other faults, and switches a server off if `may_stop` permits it. The others must
    /// then commit commands. With `replaces`, a learner begins to replace that voter this many
    /// microseconds earlier.
    StayOff { target: Target, replaces: Option<(Target, u64)> },
    /// Makes the next sync of a server's disk fail and lose its data.
    SyncFails { server: u64, down_ms: u64 },
    /// Makes these servers the voters, and removes all others.
    SetTarget { voters: Vec<u64> },
    /// Transfers leadership to `to`, as requested at `via`.
    Transfer { via: u64, to: u64 },
    /// Like `Transfer`, for one of many groups.
    TransferGroup { group: u64, via: u64, to: u64 },
    /// Restarts a server with another release, which may be an earlier one.
    Upgrade { server: u64, release: u32 },
    /// Makes the state of every server unreadable for snapshots, until a corrected release starts.
    UnreadableState { ms: u64 },
    /// Makes the wall clock of a server jump.
    WallClock { server: u64, ahead_ms: i64 },
    /// Removes all data of a server, which then replaces its old identity with a new one.
    Wipe { server: u64 },
    /// Stops a server, and changes its database or what belongs to it.
    Database { server: u64, fault: DatabaseFault },
    /// Takes the disk or the address of a server away, and disturbs one step of its return. Only in
    /// runs with `lost_disks`.
    Loss { server: u64, loss: Loss, step: LossStep, disturbance: Disturbance },
    /// Only in runs with a witness.
    Witness { server: u64, fault: WitnessFault, for_ms: u64 },
    /// Ends all other faults, and leaves this one on while an operator acts.
    HalfBroken(HalfBroken),
    /// Ends all other faults, and overloads the cluster or one group, which must then recover.
    Overload(Overload),
    /// Ends all other faults, and loses the leader's response to a command with a session of its
    /// own, or with `exactly_once`. The command must succeed.
    LostResponse { has_own_session: bool },
    /// Tells these servers that another one is gone. For `cut_ms`, it also separates them from all
    /// others, as a firewall that refuses connections does.
    FalseEvidence { about: Target, servers: Vec<u64>, cut_ms: u64 },
    /// Lets all lookups of host names fail.
    LookupsFail { ms: u64 },
    /// Switches a machine off, so that it neither closes nor refuses connections.
    Vanish { target: Target, down_ms: u64 },
}

impl Plan {
    /// Draws the faults of a run.
    #[must_use]
    pub fn from_options(options: &Options) -> Self {
        let mut faults = draw_faults(options);
        faults.extend(draw_rare_disk_faults(options));
        faults.extend(draw_lasting_outages(options));
        faults.extend(half_broken::draw(options));
        faults.extend(overload::draw(options));
        faults.extend(draw_lost_response(options));
        faults.extend(evidence::draw(options));
        faults.extend(evidence::draw_machine_losses(options));
        faults.extend(draw_image(options));
        for plugin in plugins(options) {
            faults.extend((plugin.draw_faults)(options));
        }

        faults.sort_by_key(|timed| timed.at_ms);
        Self { faults }
    }
}

/// Draws one or two faults for each interval of `fault_every_ms`, at random times.
fn draw_faults(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::Plan);
    // Message faults occur at a rate throughout the run, so they are not scheduled. An overload
    // is drawn separately.
    let is_scheduled = |kind: &Kind| !matches!(kind, Kind::Message | Kind::Overload);
    let kinds: Vec<Kind> = options.kinds.iter().copied().filter(is_scheduled).collect();
    if kinds.is_empty() {
        return Vec::new();
    }

    let min_count = options.faults_ms / options.fault_every_ms.max(1);
    let count = min_count + rng.u64(..=min_count);

    let mut faults = Vec::new();
    for _ in 0..count {
        let kind = pick(&mut rng, &kinds);
        let at_ms = rng.u64(..options.faults_ms);
        let mut fault = draw(kind, options, &mut rng);
        if let Fault::Restore { after_ms, .. } = &mut fault {
            // Begin the restore at most five seconds after the last faults, because the final
            // checks do not wait long for pending operations.
            *after_ms = (*after_ms).min(options.faults_ms - at_ms + 5_000);
        }
        faults.push(Timed { at_ms, fault });
    }
    faults
}

/// Draws an image for half of the runs in which servers lose data. A third of the images are those
/// of the first server in a new cluster.
fn draw_image(options: &Options) -> Option<Timed> {
    let mut rng = stream(options.seed, Stream::DiskImages);
    let end_ms = options.faults_ms.max(1);
    let (server, at_ms) = match rng.u8(..3) {
        0 => (1, 0),
        _ => (any_server(options, &mut rng), rng.u64(..end_ms)),
    };
    let fault = Fault::Image { server, after_ms: rng.u64(..end_ms - at_ms) };

    let has_image = options.has(Kind::Wipe) && rng.bool();
    has_image.then_some(Timed { at_ms, fault })
}

/// Draws a lost response for half of the runs with sessions and message faults.
fn draw_lost_response(options: &Options) -> Option<Timed> {
    let mut rng = stream(options.seed, Stream::LostResponses);
    let at_ms = rng.u64(..options.faults_ms.max(1));
    let fault = Fault::LostResponse { has_own_session: rng.bool() };

    let is_lost = options.sessions.is_some() && options.has(Kind::Message) && rng.bool();
    is_lost.then_some(Timed { at_ms, fault })
}

/// Draws the moments from which one server stays off.
fn draw_lasting_outages(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::LastingOutages);
    let count = if options.has(Kind::Crash) { rng.u8(..3) } else { 0 };

    let mut faults = Vec::new();
    for _ in 0..count {
        let target = any_target(options, &mut rng);
        let replaced = any_target(options, &mut rng);
        // A membership change takes a few round trips and writes.
        let earlier_us = rng.u64(..8 * options.delay_us + 5_000);
        let is_replacing = options.has(Kind::Membership) && !one_in(&mut rng, 4);
        let replaces = is_replacing.then_some((replaced, earlier_us));

        let fault = match rng.u8(..3) {
            0 if !options.witness => Fault::FailForGood { server: any_server(options, &mut rng) },
            _ => Fault::StayOff { target, replaces },
        };
        faults.push(Timed { at_ms: rng.u64(..options.faults_ms.max(1)), fault });
    }
    faults
}

/// Draws faults that concern only one use of a disk.
fn draw_rare_disk_faults(options: &Options) -> Vec<Timed> {
    let mut rng = stream(options.seed, Stream::RareDiskFaults);
    let count = if options.has(Kind::DiskFailure) { rng.u8(..6) } else { 0 };

    let mut faults = Vec::new();
    for _ in 0..count {
        let at_ms = rng.u64(..options.faults_ms);
        let server = any_server(options, &mut rng);
        let fault = match rng.u8(..4) {
            0 => Fault::SnapshotDamaged,
            1..=2 => {
                let part = if rng.bool() { String::new() } else { format!("{}.seg", rng.u8(..10)) };
                Fault::FilesInUse { server, part, ms: rng.u64(1_000..30_000) }
            }
            _ => Fault::StateDiskFull { server, down_ms: draw_outage(&mut rng) },
        };
        faults.push(Timed { at_ms, fault });
    }
    faults
}

/// Draws one fault of this kind, with its server and its duration.
fn draw(kind: Kind, options: &Options, rng: &mut Rng) -> Fault {
    let server = any_server(options, rng);

    // If faults are frequent, they are short, so that the cluster works in between.
    let is_frequent = options.fault_every_ms < 5_000;
    let divisor = if is_frequent { 10 } else { 1 };
    // A stopped server stays down for `down_ms`. Other faults derive their duration from
    // `fault_ms`.
    let down_ms = draw_outage(rng) / divisor;
    let fault_ms = 200 + rng.u64(..10_000 / divisor);

    match kind {
        // A crash at a particular step of the protocol or file operation.
        Kind::AimedCrash => aimed_crash(options, rng, server, down_ms),
        Kind::Application => application(rng, server, fault_ms),
        Kind::BitFlip => corruption(rng, server, fault_ms),
        Kind::Clock => clock(rng, server),
        Kind::Crash => crash(rng, server, down_ms),
        Kind::DiskFailure => disk_failure(options, rng, server, fault_ms, down_ms),
        Kind::Membership => membership(options, rng, server),
        // Plans leave out `Message` and `Overload` here.
        Kind::Message | Kind::Overload | Kind::Partition => {
            partition(options, rng, server, fault_ms)
        }
        Kind::Pause => {
            let target = if rng.bool() { Target::Leader } else { Target::Server(server) };
            Fault::Pause { target, ms: 10 + rng.u64(..2 * fault_ms) }
        }
        Kind::Restart => {
            let target = if rng.bool() { Target::Leader } else { Target::Server(server) };
            Fault::Restart { target, down_ms }
        }
        Kind::Restore => Fault::Restore {
            from: any_server(options, rng),
            to: server,
            // Some backups are old.
            after_ms: if one_in(rng, 4) { rng.u64(..60_000) } else { rng.u64(..5_000) },
        },
        Kind::SlowDisk => slow_disk(rng, server, fault_ms),
        Kind::Transfer => Fault::Transfer { via: any_server(options, rng), to: server },
        Kind::Upgrade => upgrade(rng, server),
        Kind::Wipe => Fault::Wipe { server },
    }
}

fn aimed_crash(options: &Options, rng: &mut Rng, server: u64, down_ms: u64) -> Fault {
    let moment = any_moment(options, rng);
    // Often restart before the others campaign, because a forgotten vote matters only then.
    let down_ms = if rng.bool() { rng.u64(1..20) } else { down_ms };
    match rng.u8(..4) {
        0 => Fault::CrashAtFileOperation { server, count: rng.u64(1..=40), down_ms },
        _ => Fault::CrashAfter { server, moment, down_ms },
    }
}

fn application(rng: &mut Rng, server: u64, ms: u64) -> Fault {
    match rng.u8(..3) {
        0 => Fault::FailingCommand { panics: rng.bool(), ms },
        1 => Fault::HangingCommand { server, ms },
        _ => Fault::UnreadableState { ms: 2 * ms },
    }
}

fn clock(rng: &mut Rng, server: u64) -> Fault {
    if rng.bool() {
        return Fault::WallClock { server, ahead_ms: 10 * rng.i64(-3_600_000..3_600_000) };
    }
    let max_ppm = if one_in(rng, 4) { 100_000 } else { 500 };
    Fault::Drift { server, ppm: rng.i32(-max_ppm..=max_ppm) }
}

fn corruption(rng: &mut Rng, server: u64, ms: u64) -> Fault {
    match rng.u8(..4) {
        0 => Fault::Misdirected { server },
        1 => Fault::FileVanishes { server },
        2 => Fault::BitRot { server, must_heal: ms.is_multiple_of(2) },
        _ => Fault::BitFlip { server },
    }
}

fn crash(rng: &mut Rng, server: u64, down_ms: u64) -> Fault {
    match rng.u8(..8) {
        0 => Fault::CrashAll { down_ms },
        1 => Fault::RollingRestart { pause_ms: rng.u64(10..3_000) },
        2 => Fault::CrashLoop { server, times: rng.u64(2..6), period_ms: rng.u64(5..800) },
        3..=4 => Fault::Crash { target: Target::Leader, down_ms },
        _ => Fault::Crash { target: Target::Server(server), down_ms },
    }
}

fn disk_failure(options: &Options, rng: &mut Rng, server: u64, ms: u64, down_ms: u64) -> Fault {
    match rng.u8(..3) {
        0 if ms.is_multiple_of(2) => {
            Fault::DiskNearlyFull { server, free_bytes: 50 * ms % 100_000, ms }
        }
        0 => Fault::DiskFull { server, ms },
        1 => Fault::ReadFails { server, down_ms },
        _ if ms.is_multiple_of(3) && options.disk == DiskKind::Bytes => {
            Fault::DirectorySyncFails { server, down_ms }
        }
        _ => Fault::SyncFails { server, down_ms },
    }
}

fn membership(options: &Options, rng: &mut Rng, server: u64) -> Fault {
    match rng.u8(..12) {
        10..=11 => {
            let mut voters: Vec<u64> = options.servers().filter(|_| rng.bool()).collect();
            if voters.len() < 2 {
                // One voter is too few if links are slow.
                voters = options.servers().collect();
            }
            Fault::SetTarget { voters }
        }
        0..=2 => Fault::Add { server },
        3 => Fault::Demote { server },
        4 => Fault::Promote { server },
        5 => Fault::Move { server },
        6..=7 => Fault::Replace { old: any_server(options, rng), by: server },
        _ => Fault::Remove { server },
    }
}

fn partition(options: &Options, rng: &mut Rng, server: u64, ms: u64) -> Fault {
    // If there is only one server, isolate it from itself, which has no effect.
    let others: Vec<u64> = options.servers().filter(|&other| other != server).collect();
    let other = others.get(rng.usize(..others.len().max(1))).copied().unwrap_or(server);

    match rng.u8(..13) {
        11..=12 => {
            let effect = pick(rng, &Effect::ALL);
            Fault::AtMessage { count: rng.u64(1..100), effect, ms }
        }
        9..=10 => Fault::IsolateAfter { server, moment: any_moment(options, rng), ms },
        0 => Fault::Isolate { target: Target::Leader, ms },
        1 => Fault::Isolate { target: Target::Server(server), ms },
        2 => Fault::OneWay { from: server, to: other, ms },
        3 => Fault::Bridge { a: server, c: other, ms },
        4 => Fault::Flap { a: server, b: other, period_ms: 1 + rng.u64(..200), ms },
        5 => Fault::Ring { ms },
        6 => Fault::Clog { from: server, to: other, ms },
        7 => Fault::Mute { server, speech: pick(rng, &MessageKind::ALL), ms },
        _ => Fault::Split { side: options.servers().filter(|_| rng.bool()).collect(), ms },
    }
}

fn slow_disk(rng: &mut Rng, server: u64, ms: u64) -> Fault {
    if one_in(rng, 4) {
        return Fault::DiskStuck { server, ms };
    }
    Fault::SlowDisk { server, times: 1 << rng.u32(2..10), ms }
}

fn upgrade(rng: &mut Rng, server: u64) -> Fault {
    if one_in(rng, 5) {
        return Fault::HoldVersion { held: rng.bool() };
    }
    // The higher of two draws makes rollbacks rarer than upgrades.
    let release = rng.u32(1..=NEWEST_RELEASE).max(rng.u32(1..=NEWEST_RELEASE));
    Fault::Upgrade { server, release }
}

fn any_target(options: &Options, rng: &mut Rng) -> Target {
    if rng.bool() { Target::Leader } else { Target::Server(any_server(options, rng)) }
}

fn any_server(options: &Options, rng: &mut Rng) -> u64 {
    rng.u64(options.servers())
}

fn draw_outage(rng: &mut Rng) -> u64 {
    match rng.u8(..3) {
        0 => rng.u64(1..20),
        1 => rng.u64(20..1_000),
        _ => rng.u64(1_000..15_000),
    }
}

impl Fault {
    /// Returns whether the fault needs simulated files.
    pub(crate) fn needs_bytes(&self) -> bool {
        matches!(
            self,
            Self::CrashAtFileOperation { .. }
                | Self::DiskFull { .. }
                | Self::DiskNearlyFull { .. }
                | Self::BitFlip { .. }
                | Self::BitRot { .. }
                | Self::DirectorySyncFails { .. }
                | Self::FilesInUse { .. }
                | Self::FileVanishes { .. }
                | Self::Misdirected { .. }
                | Self::ReadFails { .. }
        )
    }
}

impl NetworkKind {
    pub(crate) fn is_streams(self) -> bool {
        self == Self::Streams
    }
}

/// Returns a moment that occurs in a run.
fn any_moment(options: &Options, rng: &mut Rng) -> Moment {
    // The last moment occurs only with batches.
    let count = if options.batches { MOMENTS.len() } else { MOMENTS.len() - 1 };
    MOMENTS[rng.usize(..count)]
}

const MOMENTS: [Moment; 9] = [
    Moment::Acknowledged,
    Moment::Campaigned,
    Moment::ChangedMembership,
    Moment::Elected,
    Moment::Installed,
    Moment::Installing,
    Moment::Voted,
    Moment::WroteInternalEntry,
    Moment::WroteBatch,
];
