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
            entry(name, cause)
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

    /// Returns the situations that must occur in runs whose state outgrows the disks.
    #[must_use]
    pub fn of_outgrowth() -> Vec<Self> {
        OF_OUTGROWTH.to_vec()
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
    /// Removes this cause from the options of a run. The situations (coverage counters) that depend
    /// on it must then not occur.
    pub fn switch_off(self, options: &mut Options) {
        // Always disable these features, because they inject faults of their own.
        options.groups = 0;
        options.lost_disks = None;
        options.outgrowth = None;
        options.witness = false;

        // The final checks of a full run crash servers and take a backup. A short run skips them.
        if matches!(self, Self::AnyFault | Self::Kinds(_) | Self::Snapshots) {
            options.is_short = true;
        }

        // For an interval or a limit, 0 means that there is none.
        match self {
            Self::AnyFault => options.switch_off(&Kind::ALL),
            Self::Companions => options.companions = false,
            Self::Comparisons => options.compare_states = false,
            Self::Databases => options.database = false,
            Self::Deadlines => options.lease_every = 0,
            Self::Descriptors => {
                options.spare_descriptors = 0;
                options.switch_off(&[Overload]);
            }
            Self::Files => options.disk = DiskKind::Objects,
            Self::Http => options.http = false,
            Self::Kinds(kinds) => options.switch_off(kinds),
            Self::Leases => options.lease_reads = false,
            Self::Limits => {
                options.limits.clear();
                // An overloaded run checks that all servers get a fair share of the throughput.
                // Without a low limit, the leader is not saturated, and its own clients are faster.
                options.is_overloaded = false;
            }
            // The cause is a number of voters other than three.
            Self::Number => options.voters = 3,
            // The cause is that there are other servers at all.
            Self::Others => {
                options.switch_off(&Kind::ALL);
                options.voters = 1;
                options.spares = 0;
                options.network = NetworkKind::Messages;
            }
            // Every run has the load of its clients.
            Self::Load => {}
            Self::Priorities => options.priorities = false,
            Self::Queues => {
                let ample_capacity = 65_536;
                options.waiting_requests = ample_capacity;
                options.waiting_bytes = Options::default().waiting_bytes;
            }
            Self::Sessions => options.sessions = None,
            Self::SlowLinks => options.bytes_per_second = 0,
            Self::Snapshots => {
                options.snapshot_after = 0;
                options.snapshot_after_ms = 0;
                options.compare_states = false;
                // A server without data receives a snapshot too, and a backup is one.
                options.switch_off(&[BitFlip, Membership, Restore, Wipe]);
            }
        }
    }
}

/// Returns whether the table has a situation with this name.
pub(crate) fn is_known(name: &str) -> bool {
    let tables: [&[Sometimes]; 6] =
        [&SOMETIMES, &OF_GROUPS, &OF_LOST_DISKS, &OF_HIDDEN_DISKS, &OF_OUTGROWTH, &OF_WITNESS];
    tables.into_iter().flatten().any(|situation| situation.name == name)
}

use Cause::{
    AnyFault, Companions, Comparisons, Databases, Deadlines, Descriptors, Files, Http, Kinds,
    Leases, Load, Number, Others, Priorities, Queues, Sessions, SlowLinks, Snapshots,
};
use Kind::{
    AimedCrash, Application, BitFlip, Clock, Crash, DiskFailure, Membership, Message, Overload,
    Partition, Pause, Restart, Restore, SlowDisk, Transfer, Upgrade, Wipe,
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
const SOMETIMES: [Sometimes; 183] = [
    entry("a command without an envelope followed an envelope", Companions),
    entry("a query got a response", Companions),
    entry("a state machine waited for a query", Companions),
    entry("an envelope was applied", Companions),
    entry("a database had not synced yet", Databases),
    entry("a database lost commands that it had not synced", Databases),
    entry("a database was copied to a file", Databases),
    entry("a database was deleted", Databases),
    entry("a server got data from before kontiki", Databases),
    entry("a database was replaced by an old copy", Databases),
    entry("a mark followed entries without a command", Databases),
    entry("a mark was damaged", Databases),
    entry("a mark was written", Databases),
    entry("a server crashed while it restored a database", Databases),
    entry("a server did not start with a wrong database", Databases),
    entry("a server got the database of another one", Databases),
    entry("a server lost its log, but not its database", Databases),
    entry("a state was read from a database", Databases),
    entry("a transfer of a database was cut", Databases),
    entry("the disk of a database was not mounted", Databases),
    entry("a lease expired", Deadlines),
    entry("a lease expired while the leader kept changing", Deadlines),
    entry("a backup could not be restored", Kinds(&[Restore])),
    entry("a backup formed a new cluster", Load),
    entry("a backup replaced the state", Kinds(&[Restore])),
    entry("a bit was flipped on a disk", Kinds(&[BitFlip])),
    entry("a call was applied in part", Load),
    entry("a call was dropped", Load),
    entry("a change without a reachable majority was rejected", CHANGE),
    entry("a client in an open loop met an overloaded server", Kinds(&[Overload])),
    entry("a clock ran fast or slow", Kinds(&[Clock])),
    entry("a cluster had an even number of voters", Number),
    entry("a cluster had one voter", Number),
    entry("a cluster was formed again", Others),
    entry("all servers lost their volumes", Others),
    entry("a command failed on a server", Kinds(&[Application])),
    entry("a command needed a newer version", Kinds(&[Upgrade])),
    entry("a command was applied in a later term", AnyFault),
    entry("a command was rejected", Load),
    entry("a command with an unknown outcome was applied", Others),
    entry("a crash lost an unacknowledged write", PROCESS_ENDS),
    entry("a damaged disk was detected", Kinds(&[BitFlip])),
    entry("a damaged snapshot was read", Kinds(&[DiskFailure, Wipe])),
    entry("a disk was slow", Kinds(&[SlowDisk])),
    entry("a disk was stalled", Kinds(&[SlowDisk])),
    entry("a durable state had a part of an entry", PROCESS_ENDS),
    entry("a durable state machine kept its state", PROCESS_ENDS),
    entry("a failing disk stopped its server", Kinds(&[BitFlip, DiskFailure, Wipe])),
    entry("a file was lost", Kinds(&[BitFlip])),
    entry("a full disk had room again", Kinds(&[DiskFailure])),
    entry("a server ran on a full disk", Load),
    entry("a hanging command was detected", Kinds(&[Application])),
    entry("a joint configuration was entered", Kinds(&[Membership])),
    entry("a joint configuration was left", Kinds(&[Membership])),
    entry("a leader crashed during a write", PROCESS_ENDS),
    entry("a leader sent a timeout-now message", Others),
    entry("a leader stepped down after a follower had failed", Others),
    entry("a leader stepped down while its followers were paused", Others),
    entry("the network refused a command", Others),
    entry("a leader was asked to remove itself", Kinds(&[Membership])),
    entry("a leader was elected in a joint configuration", Kinds(&[Membership])),
    entry("a leader was isolated", Kinds(&[Partition])),
    entry("a leader was overloaded", Others),
    entry("a leader was paused", Kinds(&[Pause])),
    entry("a leader was removed", CHANGE),
    entry("a leadership transfer timed out", Kinds(&[Transfer])),
    entry("a leadership transfer was rejected", Kinds(&[Transfer])),
    entry("a learner was added", CHANGE),
    entry("a learner was promoted", CHANGE),
    entry("a lease confirmed reads", Leases),
    entry("a link flapped", Kinds(&[Partition])),
    entry("a link worked in one direction only", Kinds(&[Partition])),
    entry("a log that no snapshot could shorten was full", Kinds(&[Application])),
    entry("a log was compacted to its end", Snapshots),
    entry("a log was compacted", Snapshots),
    entry("a membership change was rejected", CHANGE_OR_PIN),
    entry("a membership was changed", CHANGE_OR_PIN),
    entry("a message was misdelivered", Kinds(&[Message])),
    entry("a minority had a lasting fault", Others),
    entry("a minority stayed down", Kinds(&[Crash])),
    entry("a minority stayed down after a removal", Kinds(&[Membership])),
    entry("a pre-vote was rejected", Others),
    entry("a preferred server led", Priorities),
    entry("a read failed", Load),
    entry("a recovery tool looked for a leader", PROCESS_ENDS),
    entry("a removed server joined under a new id", Kinds(&[Membership])),
    entry("a removed server learned of its removal", CHANGE),
    entry("a removed server was rejected with its old id", CHANGE),
    entry("a repeated command returned its stored response", Sessions),
    entry("a response was not stored any more", Sessions),
    entry("a sector was misplaced", Kinds(&[BitFlip])),
    entry("a server crashed", Kinds(&[Crash])),
    entry("a server crashed at a chosen moment", Kinds(&[AimedCrash])),
    entry("a server crashed during a write", PROCESS_ENDS),
    entry("a server crashed repeatedly", Kinds(&[Crash])),
    entry("a server crashed while it restored a snapshot", Others),
    entry("a server crashed while it took a snapshot", Others),
    entry("a machine vanished", Kinds(&[Crash, Partition])),
    entry("a server got false evidence", Kinds(&[Message, Partition])),
    entry("a server joined", CHANGE),
    entry("a server learned that autopilot had removed it", Kinds(&[Membership])),
    entry("a server lost its data", Kinds(&[Wipe])),
    entry("a server moved to another address", Kinds(&[Membership])),
    entry("a server ran out of file descriptors", Descriptors),
    entry("a fault lasted while an operator acted", Kinds(&[DiskFailure, Partition, SlowDisk])),
    entry("a server stayed off in the middle of a run", Kinds(&[Crash])),
    entry("a server stayed off during a replacement", Kinds(&[Membership])),
    entry("a server that lost its data joined under a new id", LOST),
    entry("a server was overloaded", Load),
    entry("a server with an old disk joined again", CHANGE),
    entry("a server with an old release did not start", Kinds(&[Upgrade])),
    entry("a server with an old release stopped", Kinds(&[Upgrade])),
    entry("a server without its disk did not take its old place", Others),
    entry("a single message was disturbed", Kinds(&[Partition])),
    entry("a server was isolated at a chosen moment", Kinds(&[Partition])),
    entry("a server was paused", Kinds(&[Pause])),
    entry("a server was restarted", Kinds(&[Restart])),
    entry("a server drained its commands", Kinds(&[Restart])),
    entry("a server was set back to an image", Kinds(&[Wipe])),
    entry("a server was shut down during a snapshot", Kinds(&[Restart])),
    entry("a server was shut down in a joint configuration", Kinds(&[Restart])),
    entry("a server was shut down", Load),
    entry("a session had expired", Sessions),
    entry("a snapshot of a joint configuration was installed", Kinds(&[Membership])),
    entry("a snapshot replaced a log", Others),
    entry("a snapshot replaced a longer log", Snapshots),
    entry("a snapshot transfer failed", Others),
    entry("a snapshot was sent", Others),
    entry("a snapshot was taken", Snapshots),
    entry("a spike exceeded the capacity", Kinds(&[Overload])),
    entry("a stalled disk was detected", Kinds(&[SlowDisk])),
    entry("a state machine was restored from a snapshot", Others),
    entry("a survivor formed a new cluster", Load),
    entry("a sync was made to fail", Kinds(&[DiskFailure])),
    entry("a target was reached", Kinds(&[Membership])),
    entry("a torn write was dropped", Files),
    entry("a vote was rejected", Others),
    entry("a voter was removed", CHANGE),
    entry("a wall clock went back", Kinds(&[Clock])),
    entry("an append was rejected", Others),
    entry("an entry had several commands", Load),
    entry("an interrupted snapshot transfer continued", Others),
    entry("an old image led in the term of the real leader", Kinds(&[Wipe])),
    entry("an old message was delivered again", Kinds(&[Message])),
    entry("an operator changed the members", Kinds(&[Membership])),
    entry("an outcome stayed unknown", Load),
    entry("an overloaded cluster served all servers", Cause::Limits),
    entry("an unacknowledged write survived", PROCESS_ENDS),
    entry("an unreadable state was reported", Kinds(&[Application])),
    entry("autopilot removed a server", Kinds(&[Membership])),
    entry("an overload met another fault", Kinds(&[Overload])),
    entry("clients in an open loop met an outage", Kinds(&[Overload])),
    entry("damage at the end looked like a torn write", Kinds(&[BitFlip])),
    entry("scrubbing healed a disk", Kinds(&[BitFlip])),
    entry("delayed messages arrived at once", Kinds(&[Partition])),
    entry("every server was down", Kinds(&[Crash])),
    entry("files of a log could not be removed", Kinds(&[DiskFailure])),
    entry("leadership was transferred", Kinds(&[Transfer])),
    entry("messages of one kind were lost", Kinds(&[Partition])),
    entry("messages were lost or duplicated", Kinds(&[Message])),
    entry("more than one entry was replaced", AnyFault),
    entry("old disk images stopped a server", Load),
    entry("only the response to a command was lost", Kinds(&[Message])),
    entry("servers reached only their neighbours", Kinds(&[Partition])),
    entry("states were compared", Comparisons),
    entry("a state was corrupted", Comparisons),
    entry("the state of a leader was corrupted", Comparisons),
    entry("a corrupt state has spread", Comparisons),
    entry("a corrupt state was replaced", Comparisons),
    entry("a healing was disturbed", Comparisons),
    entry("no quorum agreed on a state", Comparisons),
    entry("the active version has risen", Kinds(&[Upgrade])),
    entry("the limit on pending requests was reached", Queues),
    entry("the membership changed while the state machines hung", Kinds(&[Application])),
    entry("the operator API returned 200", Http),
    entry("the operator API returned 400", Http),
    entry("the operator API returned 500", Http),
    entry("the operator API returned another status", Http),
    entry("the outcome of a membership change stayed unknown", CHANGE_OR_PIN),
    entry("the queue of a slow link was full", SlowLinks),
    entry("the voters did not confirm a change in time", CHANGE_OR_PIN),
    entry("two servers campaigned in one term", Others),
    entry("two servers led at once, in different terms", AnyFault),
];

#[rustfmt::skip]
const OF_GROUPS: [Sometimes; 8] = [
    entry("a change of groups failed", Load),
    entry("a group had to serve between faults", Load),
    entry("a group was placed on a host that was then removed", Kinds(&[Wipe])),
    entry("a group was created", Load),
    entry("a group was moved", Load),
    entry("a group was removed", Load),
    entry("a replica slept", Load),
    entry("all groups slept", Load),
];

#[rustfmt::skip]
const OF_LOST_DISKS: [Sometimes; 17] = [
    entry("a disk was mounted late", Load),
    entry("a server crashed before it voted again", Load),
    entry("a server crashed while it deleted its old data", Load),
    entry("a server crashed while it kept its old data", Load),
    entry("a server crashed while it moved its old data", Load),
    entry("a server crashed while it waited for its place", Load),
    entry("a server crashed while its place was vacant", Load),
    entry("a server noticed that its directory was replaced", Load),
    entry("a server started with an empty directory", Load),
    entry("a server without data took the place of a member", Load),
    entry("a stranger had the address of a voter that was cut off", Load),
    entry("a stranger had the address of a voter that was off", Load),
    entry("an operator set a target while a disk was lost", Load),
    entry("the directory of a running server was deleted", Load),
    entry("the leader changed while a disk was lost", Load),
    entry("the leader had a damaged snapshot while a disk was lost", Load),
    entry("two servers exchanged their addresses", Load),
];

#[rustfmt::skip]
const OF_HIDDEN_DISKS: [Sometimes; 1] = [
    entry("hidden disks let the servers form another cluster", Load),
];

#[rustfmt::skip]
const OF_OUTGROWTH: [Sometimes; 8] = [
    entry("a group was moved from full hosts", Load),
    entry("a group was removed from full hosts", Load),
    entry("a state outgrew a disk", Load),
    entry("a state without a database was streamed", Load),
    entry("an operator allowed a cleanup", Load),
    entry("another program filled a disk for good", Load),
    entry("data was deleted from full disks", Load),
    entry("full servers were replaced", Load),
];

#[rustfmt::skip]
const OF_WITNESS: [Sometimes; 13] = [
    entry("a rejected replacement had succeeded", Load),
    entry("a response of the witness was misleading", Load),
    entry("a server started above an old copy", Load),
    entry("a server used the witness", Load),
    entry("a server waited for the other one", Load),
    entry("a server worked alone", Load),
    entry("an old copy replaced the object", Load),
    entry("an operation on the witness had no response", Load),
    entry("an operation on the witness was late", Load),
    entry("an operation on the witness was repeated", Load),
    entry("the store ignored conditions", Load),
    entry("the witness was lost", Load),
    entry("the witness was ready", Load),
];

const fn entry(name: &'static str, cause: Cause) -> Sometimes {
    Sometimes { name, cause }
}
