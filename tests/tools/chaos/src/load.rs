//! Clients that write to a cluster, and the writes that were acknowledged.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::kv::{Client, Condition, KvResponse};
use crate::server::Server;
use crate::wall::{self, pause};

/// Writes to the current servers until it is stopped.
pub(crate) struct Load {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

struct Shared {
    stop: AtomicBool,
    /// The addresses of the servers that receive requests.
    servers: Mutex<Vec<String>>,
    progress: Mutex<Progress>,
    writes: AtomicU64,
}

struct Progress {
    /// The acknowledged writes: the value of each key.
    acknowledged: BTreeMap<String, String>,
    last: Instant,
    longest_gap: Duration,
}

impl Load {
    pub(crate) fn start(servers: &[Server]) -> Self {
        Self::with_pause(servers, 0)
    }

    /// Each client waits for `pause_ms` after a write.
    pub(crate) fn with_pause(servers: &[Server], pause_ms: u64) -> Self {
        let progress = Progress {
            acknowledged: BTreeMap::new(),
            last: wall::now(),
            longest_gap: Duration::ZERO,
        };
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            servers: Mutex::new(servers.iter().map(|server| server.http.clone()).collect()),
            progress: Mutex::new(progress),
            writes: AtomicU64::new(0),
        });
        let start = |client| {
            let shared = Arc::clone(&shared);
            wall::spawn(move || write(client, pause_ms, &shared))
        };
        let clients = (0..CLIENTS).map(start).collect();
        Self { shared, clients }
    }

    /// Sends all further requests to these servers.
    pub(crate) fn set_servers(&self, servers: &[Server]) {
        *lock(&self.shared.servers) = servers.iter().map(|server| server.http.clone()).collect();
    }

    pub(crate) fn writes(&self) -> u64 {
        self.shared.writes.load(Ordering::Relaxed)
    }

    /// Stops the clients. Returns the acknowledged writes, and the longest time without one.
    pub(crate) fn stop(self) -> Result<(BTreeMap<String, String>, Duration), String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            client.join().map_err(|_| "a client panicked")?;
        }
        let mut progress = lock(&self.shared.progress);
        Ok((std::mem::take(&mut progress.acknowledged), progress.longest_gap))
    }
}

fn write(client: usize, pause_ms: u64, shared: &Shared) {
    let kv = Client::new(Duration::from_secs(3));
    let mut number = 0_u64;
    while !shared.stop.load(Ordering::Relaxed) {
        number += 1;
        pause(pause_ms);
        let key = format!("{client}-{number}");
        let value = format!("value of {key}");
        let server = {
            let servers = lock(&shared.servers);
            servers[usize::try_from(number).unwrap_or(0) % servers.len()].clone()
        };
        if matches!(kv.put(&server, &key, &value, &Condition::Always), KvResponse::Done { .. }) {
            shared.writes.fetch_add(1, Ordering::Relaxed);
            let mut progress = lock(&shared.progress);
            let now = wall::now();
            progress.longest_gap = progress.longest_gap.max(now - progress.last);
            progress.last = now;
            progress.acknowledged.insert(key, value);
        } else {
            pause(20);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const CLIENTS: usize = 6;
