//! Situations whose occurrences are counted, to detect faults without effect. Each situation must
//! occur in some of many runs, and none may occur while its cause is switched off.

use kontiki::Limits;

use crate::features::lost_disks::LossLimit;
use crate::options::{DiskKind, Kind, NetworkKind, Options};

/// A situation that occurs in some runs.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Sometimes {
    /// A description, which is also the key in reports.
    pub name: &'static str,
    /// The condition without which it cannot occur.
    pub cause: Cause,
}

impl Sometimes {
    /// Returns all situations: those in the table below, and one for each internal limit of the
    /// library, which is counted when the limit is reached.
    #[must_use]
    pub fn all() -> Vec<Self> {
        let limits = Limits::default();
        let limits = limits.all().into_iter().map(|(name, _)| {
            let cause = match name {
                "max_commands_after_snapshot" | "max_small_state_bytes" => Snapshots,
                _ if COMMON_LIMITS.contains(&name) => Load,
                _ => Cause::Limits,
            };
            one(name, cause)
        });
        SOMETIMES.into_iter().chain(limits).collect()
    }

    /// Returns whether some thousand random runs may lack this situation.
    #[must_use]
    pub fn is_rare(&self) -> bool {
        RARE.contains(&self.name)
    }

    /// Returns the situations that occur only if each server has many groups.
    #[must_use]
    pub fn of_groups() -> Vec<Self> {
        OF_GROUPS.to_vec()
    }

    /// Returns the situations that must occur in runs with a witness.
    #[must_use]
    pub fn of_witness() -> Vec<Self> {
        OF_WITNESS.to_vec()
    }

    /// Returns the situations that must occur in runs in which servers lose their disks.
    #[must_use]
    pub fn of_lost_disks(limit: LossLimit) -> Vec<Self> {
        match limit {
            LossLimit::Minority => OF_LOST_DISKS.to_vec(),
            LossLimit::OnlyHidden => OF_HIDDEN_DISKS.to_vec(),
        }
    }
}

/// The condition without which a situation cannot occur.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
#[non_exhaustive]
pub enum Cause {
    /// Any fault.
    AnyFault,
    /// Servers that compare their states.
    Comparisons,
    /// A limit on open files and connections.
    Descriptors,
    /// A log on simulated files.
    Files,
    /// The operator API.
    Http,
    /// One of these kinds of faults.
    Kinds(&'static [Kind]),
    /// A number of servers other than three.
    Number,
    /// At least one other server.
    Others,
    /// Leaders that confirm reads without messages.
    Leases,
    /// Internal limits that are lower than in production.
    Limits,
    /// The load of every run.
    Load,
    /// Servers that are preferred as leader.
    Priorities,
    /// A low limit on pending requests.
    Queues,
    /// Clients that repeat commands.
    Sessions,
    /// Links with limited bandwidth.
    SlowLinks,
    /// Snapshots that are taken because the log is long or the last one is old.
    Snapshots,
    /// Commands that request leases.
    Deadlines,
    /// State machines that sync a database.
    Databases,
    /// State machines with a companion.
    Companions,
}

impl Cause {
    /// Changes the options so that this condition is not met.
    pub fn switch_off(self, options: &mut Options) {
        // These features crash servers, and move groups, whatever the kinds of faults are.
        (options.groups, options.lost_disks, options.witness) = (0, None, false);
        // So does the end of a full run, which also makes a backup.
        options.is_short |= matches!(self, Self::AnyFault | Self::Kinds(_) | Self::Snapshots);
        match self {
            Self::AnyFault => options.switch_off(&Kind::ALL),
            Self::Companions => options.companions = false,
            Self::Comparisons => options.compare_states = false,
            Self::Databases => options.database = false,
            Self::Deadlines => options.lease_every = 0,
            Self::Descriptors => options.spare_descriptors = 0,
            Self::Files => options.disk = DiskKind::Objects,
            Self::Http => options.http = false,
            Self::Kinds(kinds) => options.switch_off(kinds),
            Self::Leases => options.lease_reads = false,
            Self::Limits => {
                options.limits.clear();
                // The clients overload only a leader with a low limit. Otherwise, latency decides
                // the shares, and the clients of a follower need two round trips instead of one.
                options.is_overloaded = false;
            }
            Self::Number => options.voters = 3,
            Self::Others => {
                options.switch_off(&Kind::ALL);
                (options.voters, options.spares) = (1, 0);
                options.network = NetworkKind::Messages;
            }
            Self::Load => {}
            Self::Priorities => options.priorities = false,
            Self::Queues => {
                options.waiting_requests = 65_536;
                options.waiting_bytes = Options::default().waiting_bytes;
            }
            Self::Sessions => options.sessions = None,
            Self::SlowLinks => options.bytes_per_second = 0,
            Self::Snapshots => {
                (options.snapshot_after, options.snapshot_after_ms) = (0, 0);
                options.compare_states = false;
                // A server without data receives a snapshot too, and a backup is one.
                options.switch_off(&[BitFlip, Membership, Restore, Wipe]);
            }
        }
    }
}

/// Returns whether the table has a situation with this name.
pub(crate) fn is_known(name: &str) -> bool {
    let tables: [&[Sometimes]; 5] =
        [&SOMETIMES, &OF_GROUPS, &OF_LOST_DISKS, &OF_HIDDEN_DISKS, &OF_WITNESS];
    tables.into_iter().flatten().any(|one| one.name == name)
}

use Cause::{
    AnyFault, Companions, Comparisons, Databases, Deadlines, Descriptors, Files, Http, Kinds,
    Leases, Load, Number, Others, Priorities, Queues, Sessions, SlowLinks, Snapshots,
};
use Kind::{
    AimedCrash, Application, BitFlip, Clock, Crash, DiskFailure, Membership, Message, Partition,
    Pause, Restart, Restore, SlowDisk, Transfer, Upgrade, Wipe,
};

/// The faults of the kind `Partition` include a crash at a message.
#[rustfmt::skip]
const PROCESS_ENDS: Cause = Kinds(&[
    AimedCrash, Application, BitFlip, Crash, DiskFailure, Membership, Partition, Restart, Upgrade,
    Wipe,
]);
const CHANGE: Cause = Kinds(&[BitFlip, Membership, Wipe]);
/// Pinning the version is a membership change, too.
const CHANGE_OR_PIN: Cause = Kinds(&[BitFlip, Membership, Upgrade, Wipe]);
const LOST: Cause = Kinds(&[BitFlip, Wipe]);

/// Situations that other tests must produce, because random runs hardly ever do.
const RARE: [&str; 2] = [
    // The saved case of the mutation `SplitBrainUnnoticed` has it.
    "an old image led in the term of the real leader",
    // Its minimum leaves room for all paths in use. A unit test of the library reaches it.
    "max_request_paths",
];

/// Limits that are also reached at their default values.
const COMMON_LIMITS: [&str; 4] =
    ["max_fetches", "max_inbound_per_turn", "max_requests_out_of_order", "max_stream_chunk_bytes"];

#[rustfmt::skip]
const SOMETIMES: [Sometimes; 168] = [
    one("a command without an envelope followed an envelope", Companions),
    one("a query got a response", Companions),
    one("a state machine waited for a query", Companions),
    one("an envelope was applied", Companions),
    one("a database had not synced yet", Databases),
    one("a database lost commands that it had not synced", Databases),
    one("a database was copied to a file", Databases),
    one("a database was deleted", Databases),
    one("a server got data from before kontiki", Databases),
    one("a database was replaced by an old copy", Databases),
    one("a mark followed entries without a command", Databases),
    one("a mark was damaged", Databases),
    one("a mark was written", Databases),
    one("a server crashed while it restored a database", Databases),
    one("a server did not start with a wrong database", Databases),
    one("a server got the database of another one", Databases),
    one("a server lost its log, but not its database", Databases),
    one("a state was read from a database", Databases),
    one("a transfer of a database was cut", Databases),
    one("the disk of a database was not mounted", Databases),
    one("a lease expired", Deadlines),
    one("a lease expired while the leader kept changing", Deadlines),
    one("a backup could not be restored", Kinds(&[Restore])),
    one("a backup formed a new cluster", Load),
    one("a backup replaced the state", Kinds(&[Restore])),
    one("a bit was flipped on a disk", Kinds(&[BitFlip])),
    one("a call was applied in part", Load),
    one("a call was dropped", Load),
    one("a change without a reachable majority was rejected", CHANGE),
    one("a clock ran fast or slow", Kinds(&[Clock])),
    one("a cluster had an even number of voters", Number),
    one("a cluster had one voter", Number),
    one("a cluster was formed again", Others),
    one("a command failed on a server", Kinds(&[Application])),
    one("a command needed a newer version", Kinds(&[Upgrade])),
    one("a command was applied in a later term", AnyFault),
    one("a command was rejected", Load),
    one("a command with an unknown outcome was applied", Others),
    one("a crash lost an unacknowledged write", PROCESS_ENDS),
    one("a damaged disk was detected", Kinds(&[BitFlip])),
    one("a damaged snapshot was read", Kinds(&[DiskFailure, Wipe])),
    one("a disk was slow", Kinds(&[SlowDisk])),
    one("a disk was stalled", Kinds(&[SlowDisk])),
    one("a durable state had a part of an entry", PROCESS_ENDS),
    one("a durable state machine kept its state", PROCESS_ENDS),
    one("a failing disk stopped its server", Kinds(&[BitFlip, DiskFailure, Wipe])),
    one("a file was lost", Kinds(&[BitFlip])),
    one("a full disk had room again", Kinds(&[DiskFailure])),
    one("a server ran on a full disk", Load),
    one("a hanging command was detected", Kinds(&[Application])),
    one("a joint configuration was entered", Kinds(&[Membership])),
    one("a joint configuration was left", Kinds(&[Membership])),
    one("a leader crashed during a write", PROCESS_ENDS),
    one("a leader sent a timeout-now message", Others),
    one("a leader stepped down after a follower had failed", Others),
    one("a leader was asked to remove itself", Kinds(&[Membership])),
    one("a leader was elected in a joint configuration", Kinds(&[Membership])),
    one("a leader was isolated", Kinds(&[Partition])),
    one("a leader was overloaded", Others),
    one("a leader was paused", Kinds(&[Pause])),
    one("a leader was removed", CHANGE),
    one("a leadership transfer timed out", Kinds(&[Transfer])),
    one("a leadership transfer was rejected", Kinds(&[Transfer])),
    one("a learner was added", CHANGE),
    one("a learner was promoted", CHANGE),
    one("a lease confirmed reads", Leases),
    one("a link flapped", Kinds(&[Partition])),
    one("a link worked in one direction only", Kinds(&[Partition])),
    one("a log that no snapshot could shorten was full", Kinds(&[Application])),
    one("a log was compacted to its end", Snapshots),
    one("a log was compacted", Snapshots),
    one("a membership change was rejected", CHANGE_OR_PIN),
    one("a membership was changed", CHANGE_OR_PIN),
    one("a message was misdelivered", Kinds(&[Message])),
    one("a minority had a lasting fault", Others),
    one("a minority stayed down", Kinds(&[Crash])),
    one("a minority stayed down after a removal", Kinds(&[Membership])),
    one("a pre-vote was rejected", Others),
    one("a preferred server led", Priorities),
    one("a read failed", Load),
    one("a recovery tool looked for a leader", PROCESS_ENDS),
    one("a removed server joined under a new id", Kinds(&[Membership])),
    one("a removed server learned of its removal", CHANGE),
    one("a removed server was rejected with its old id", CHANGE),
    one("a repeated command returned its stored response", Sessions),
    one("a response was not stored any more", Sessions),
    one("a sector was misplaced", Kinds(&[BitFlip])),
    one("a server crashed", Kinds(&[Crash])),
    one("a server crashed at a chosen moment", Kinds(&[AimedCrash])),
    one("a server crashed during a write", PROCESS_ENDS),
    one("a server crashed repeatedly", Kinds(&[Crash])),
    one("a server crashed while it restored a snapshot", Others),
    one("a server crashed while it took a snapshot", Others),
    one("a server got false evidence", Kinds(&[Message, Partition])),
    one("a server joined", CHANGE),
    one("a server learned that autopilot had removed it", Kinds(&[Membership])),
    one("a server lost its data", Kinds(&[Wipe])),
    one("a server moved to another address", Kinds(&[Membership])),
    one("a server ran out of file descriptors", Descriptors),
    one("a fault lasted while an operator acted", Kinds(&[DiskFailure, Partition, SlowDisk])),
    one("a server stayed off in the middle of a run", Kinds(&[Crash])),
    one("a server stayed off during a replacement", Kinds(&[Membership])),
    one("a server that lost its data joined under a new id", LOST),
    one("a server was overloaded", Load),
    one("a server with an old disk joined again", CHANGE),
    one("a server with an old release did not start", Kinds(&[Upgrade])),
    one("a server with an old release stopped", Kinds(&[Upgrade])),
    one("a server without its disk did not take its old place", Others),
    one("a single message was disturbed", Kinds(&[Partition])),
    one("a server was isolated at a chosen moment", Kinds(&[Partition])),
    one("a server was paused", Kinds(&[Pause])),
    one("a server was restarted", Kinds(&[Restart])),
    one("a server drained its commands", Kinds(&[Restart])),
    one("a server was set back to an image", Kinds(&[Wipe])),
    one("a server was shut down during a snapshot", Kinds(&[Restart])),
    one("a server was shut down in a joint configuration", Kinds(&[Restart])),
    one("a server was shut down", Load),
    one("a session had expired", Sessions),
    one("a snapshot of a joint configuration was installed", Kinds(&[Membership])),
    one("a snapshot replaced a log", Others),
    one("a snapshot replaced a longer log", Snapshots),
    one("a snapshot transfer failed", Others),
    one("a snapshot was sent", Others),
    one("a snapshot was taken", Snapshots),
    one("a stalled disk was detected", Kinds(&[SlowDisk])),
    one("a state machine was restored from a snapshot", Others),
    one("a survivor formed a new cluster", Load),
    one("a sync was made to fail", Kinds(&[DiskFailure])),
    one("a target was reached", Kinds(&[Membership])),
    one("a torn write was dropped", Files),
    one("a vote was rejected", Others),
    one("a voter was removed", CHANGE),
    one("a wall clock went back", Kinds(&[Clock])),
    one("an append was rejected", Others),
    one("an entry had several commands", Load),
    one("an interrupted snapshot transfer continued", Others),
    one("an old image led in the term of the real leader", Kinds(&[Wipe])),
    one("an old message was delivered again", Kinds(&[Message])),
    one("an operator changed the members", Kinds(&[Membership])),
    one("an outcome stayed unknown", Load),
    one("an overloaded cluster served all servers", Cause::Limits),
    one("an unacknowledged write survived", PROCESS_ENDS),
    one("an unreadable state was reported", Kinds(&[Application])),
    one("autopilot removed a server", Kinds(&[Membership])),
    one("damage at the end looked like a torn write", Kinds(&[BitFlip])),
    one("scrubbing healed a disk", Kinds(&[BitFlip])),
    one("delayed messages arrived at once", Kinds(&[Partition])),
    one("every server was down", Kinds(&[Crash])),
    one("files of a log could not be removed", Kinds(&[DiskFailure])),
    one("leadership was transferred", Kinds(&[Transfer])),
    one("messages of one kind were lost", Kinds(&[Partition])),
    one("messages were lost or duplicated", Kinds(&[Message])),
    one("more than one entry was replaced", AnyFault),
    one("old disk images stopped a server", Load),
    one("servers reached only their neighbours", Kinds(&[Partition])),
    one("states were compared", Comparisons),
    one("the active version has risen", Kinds(&[Upgrade])),
    one("the limit on pending requests was reached", Queues),
    one("the membership changed while the state machines hung", Kinds(&[Application])),
    one("the operator API returned 200", Http),
    one("the operator API returned 400", Http),
    one("the operator API returned 500", Http),
    one("the operator API returned another status", Http),
    one("the outcome of a membership change stayed unknown", CHANGE_OR_PIN),
    one("the queue of a slow link was full", SlowLinks),
    one("the voters did not confirm a change in time", CHANGE_OR_PIN),
    one("two servers campaigned in one term", Others),
    one("two servers led at once, in different terms", AnyFault),
];

#[rustfmt::skip]
const OF_GROUPS: [Sometimes; 8] = [
    one("a change of groups failed", Load),
    one("a group had to serve between faults", Load),
    one("a group was placed on a host that was then removed", Kinds(&[Wipe])),
    one("a group was created", Load),
    one("a group was moved", Load),
    one("a group was removed", Load),
    one("a replica slept", Load),
    one("all groups slept", Load),
];

#[rustfmt::skip]
const OF_LOST_DISKS: [Sometimes; 17] = [
    one("a disk was mounted late", Load),
    one("a server crashed before it voted again", Load),
    one("a server crashed while it deleted its old data", Load),
    one("a server crashed while it kept its old data", Load),
    one("a server crashed while it moved its old data", Load),
    one("a server crashed while it waited for its place", Load),
    one("a server crashed while its place was vacant", Load),
    one("a server noticed that its directory was replaced", Load),
    one("a server started with an empty directory", Load),
    one("a server without data took the place of a member", Load),
    one("a stranger had the address of a voter that was cut off", Load),
    one("a stranger had the address of a voter that was off", Load),
    one("an operator set a target while a disk was lost", Load),
    one("the directory of a running server was deleted", Load),
    one("the leader changed while a disk was lost", Load),
    one("the leader had a damaged snapshot while a disk was lost", Load),
    one("two servers exchanged their addresses", Load),
];

#[rustfmt::skip]
const OF_HIDDEN_DISKS: [Sometimes; 1] = [
    one("hidden disks let the servers form another cluster", Load),
];

#[rustfmt::skip]
const OF_WITNESS: [Sometimes; 13] = [
    one("a rejected replacement had succeeded", Load),
    one("a response of the witness was misleading", Load),
    one("a server started above an old copy", Load),
    one("a server used the witness", Load),
    one("a server waited for the other one", Load),
    one("a server worked alone", Load),
    one("an old copy replaced the object", Load),
    one("an operation on the witness had no response", Load),
    one("an operation on the witness was late", Load),
    one("an operation on the witness was repeated", Load),
    one("the store ignored conditions", Load),
    one("the witness was lost", Load),
    one("the witness was ready", Load),
];

const fn one(name: &'static str, cause: Cause) -> Sometimes {
    Sometimes { name, cause }
}
