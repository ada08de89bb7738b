//! Draws the operations on groups during a run.

use fastrand::Rng;

use crate::options::{Kind, Options};
use crate::plan::{Fault, Target, Timed};
use crate::random::{Stream, stream};

/// Draws creations, removals, moves and backups of groups. Returns nothing if the servers have only
/// one.
pub(crate) fn draw_operations(options: &Options) -> Vec<Timed> {
    if options.groups == 0 {
        return Vec::new();
    }
    let mut rng = stream(options.seed, Stream::GroupOperations);
    let mut operations = Vec::new();
    for _ in 0..options.faults_ms / OPERATION_EVERY_MS {
        let at_ms = rng.u64(..options.faults_ms);
        operations.extend(draw(options, &mut rng, at_ms));
    }
    let backups = draw_backups(options, &mut rng, &operations);
    operations.extend(backups);
    operations
}

/// Draws backups shortly after some operations, and at servers that have just returned.
fn draw_backups(options: &Options, rng: &mut Rng, operations: &[Timed]) -> Vec<Timed> {
    let mut backups = Vec::new();
    for Timed { at_ms, fault } in operations {
        let (at_ms, server) = match *fault {
            Fault::Crash { target: Target::Server(server), down_ms } => {
                (at_ms + down_ms + rng.u64(..200), server)
            }
            _ if rng.u8(..8) == 0 => (at_ms + rng.u64(..500), rng.u64(options.servers())),
            _ => continue,
        };
        backups.push(Timed { at_ms, fault: Fault::BackUpGroups { server } });
    }
    backups
}

/// Draws a move, a leadership transfer or a removal of one group. A removed group is created again.
fn draw(options: &Options, rng: &mut Rng, at_ms: u64) -> Vec<Timed> {
    let group = rng.u64(1..=options.groups);

    // One shuffle selects the servers of the replicas, the server that receives the request for a
    // transfer (`via`), and the new leader (`to`).
    let mut servers: Vec<u64> = options.servers().collect();
    rng.shuffle(&mut servers);
    let via = servers[0];
    let to = servers[1 % servers.len()];
    servers.truncate(MAX_REPLICAS);

    let move_group = || Fault::PlaceGroup { group, servers: servers.clone() };
    let later_ms = at_ms + rng.u64(..3_000);
    let mut operations = match rng.u8(..6) {
        0..=1 => vec![(at_ms, move_group())],
        2 => vec![(at_ms, move_group()), (later_ms, Fault::RemoveGroup { group })],
        3 => vec![(at_ms, Fault::TransferGroup { group, via, to })],
        4.. => vec![(at_ms, Fault::RemoveGroup { group })],
    };

    if matches!(operations.last(), Some((_, Fault::RemoveGroup { .. }))) {
        // Reuse the number while servers may still have data of the old group. An empty list lets
        // kontiki select the servers.
        let servers = if rng.bool() { servers } else { Vec::new() };
        operations.push((later_ms + rng.u64(..3_000), Fault::CreateGroup { group, servers }));
        if options.has(Kind::Crash) && rng.bool() {
            // Crash a random server just before, so that it can miss the removal and the creation.
            let down_ms = rng.u64(1_000..8_000);
            let crash = Fault::Crash { target: Target::Server(via), down_ms };
            operations.push((at_ms.saturating_sub(10), crash));
        }
    }
    operations.into_iter().map(|(at_ms, fault)| Timed { at_ms, fault }).collect()
}

/// The average time between two operations, in milliseconds.
const OPERATION_EVERY_MS: u64 = 4_000;
/// The number of replicas after a move.
const MAX_REPLICAS: usize = 3;
