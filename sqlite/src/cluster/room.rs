//! Holds a migration back while a server lacks the disk space for it.
//!
//! A migration in the log must be applied, and all commands wait behind it. Before it is proposed,
//! the old schema can still serve, and the release can be corrected.

use std::sync::Arc;
use std::time::Duration;

use kontiki::{DiskSpace, NodeId, Peers};

use super::queries::{self, Query};
use crate::Error;
use crate::background::run_blocking;
use crate::disk::MIN_RESERVE_BYTES;
use crate::estimate::Writes;
use crate::lock::lock;
use crate::server::{Estimate, Server};

/// Returns the condition for which the migration `number` must wait, if a server lacks space.
/// Servers that do not respond do not count.
pub(super) async fn awaited_space(
    server: &Server,
    peers: &Peers,
    number: u32,
) -> Result<Option<String>, Error> {
    let declared_bytes = server.options.migration_bytes.get(&number).copied();
    let writes = Writes::of(&server.options.migrations[number as usize - 1]);
    let max_bytes = declared_bytes.unwrap_or_else(|| writes.max_bytes(server.disk.pages()));
    if max_bytes < MIN_RESERVE_BYTES {
        return Ok(None);
    }

    let Some((id, room_bytes)) = smallest_room(server, peers).await? else { return Ok(None) };
    if room_bytes >= max_bytes {
        return Ok(None);
    }

    let needed_bytes = match declared_bytes {
        Some(bytes) => bytes,
        None => estimate(server, number, writes).await?,
    };
    // The text omits the present space, or each change of it would be logged as another problem.
    Ok((room_bytes < needed_bytes).then(|| {
        format!(
            "server {id} has about {} MiB of free disk space; enlarge the disk, or correct this \
             estimate with `Options::migration_space`",
            round_up(needed_bytes.div_ceil(1 << 20))
        )
    }))
}

/// Returns why the cluster will probably refuse even a small migration. It is still proposed,
/// because it may delete data, or precede a new command that does.
pub(super) fn awaited_cleanup(peers: &Peers) -> Option<String> {
    let is_full = peers.raft().status().disk_space == DiskSpace::Full;
    is_full.then(|| "the disks are no longer full, or a cleanup is allowed".to_owned())
}

/// Returns the responding member with the least space for a transaction, and that space.
async fn smallest_room(server: &Server, peers: &Peers) -> Result<Option<(NodeId, u64)>, Error> {
    let mut rooms = queries::send::<Option<u64>>(peers, Query::Room).await?;
    rooms.insert(peers.raft().id(), queries::room_bytes(server));

    let known = rooms.into_iter().filter_map(|(id, bytes)| Some((id, bytes?)));
    Ok(known.min_by_key(|(_, bytes)| *bytes))
}

/// Estimates the space for a migration. That reads whole tables, so the result is used for a while.
async fn estimate(server: &Server, number: u32, writes: Writes) -> Result<u64, Error> {
    let runtime = server.runtime()?;
    let began_at = runtime.now();
    if let Some(last) = *lock(&server.migrations.estimate)
        && last.number == number
        && began_at < last.expires_at
    {
        return Ok(last.bytes);
    }

    let files = Arc::clone(server.files.get().ok_or(Error::NotStarted)?);
    let pages = server.disk.pages();
    let read = move |cancel_token| files.scan(cancel_token, &|db| writes.estimate_bytes(db, pages));
    let bytes = run_blocking(&*runtime, read).await?;

    let now = runtime.now();
    let lifetime = MIN_LIFETIME.max(LIFETIME_PER_SCAN * now.saturating_duration_since(began_at));
    *lock(&server.migrations.estimate) =
        Some(Estimate { number, bytes, expires_at: now + lifetime });
    Ok(bytes)
}

/// Keeps two significant digits, so that a growing table does not change the text at each write.
fn round_up(number: u64) -> u64 {
    let step = 10_u64.pow(number.max(10).ilog10() - 1);
    number.div_ceil(step) * step
}

const MIN_LIFETIME: Duration = Duration::from_secs(5);
/// The scans take at most this part of the time.
const LIFETIME_PER_SCAN: u32 = 20;
