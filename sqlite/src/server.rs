//! The state that the writer, the readers and the tasks of the node share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::{Duration, Instant, UNIX_EPOCH};

use kontiki::runtime::Runtime;
use kontiki::{Applied, BoxError, Bytes, LogId, Peers, ProposeError, ReadError, Role, Version};
use rusqlite::{Connection, ffi};

use crate::activity::{Activity, LongWork};
use crate::background::run_blocking;
use crate::cancel::CancelToken;
use crate::content::RecentHashes;
use crate::disk::{Disk, Usage};
use crate::envelope::{Envelope, Operation, ProposerInputs, SeedPool};
use crate::error::{RESET_ADVICE, has_code};
use crate::lock::lock;
use crate::progress::ApplyProgress;
use crate::{Error, Options, version};

/// The in-memory state of this replica. It is separate from the open files, so that the node's
/// background tasks can hold it without keeping the database locked.
pub(crate) struct Server {
    pub(crate) options: Options,
    pub(crate) activity: Activity,
    pub(crate) content: RecentHashes,
    pub(crate) disk: Disk,
    pub(crate) migrations: Migrations,
    /// Returns the migration that an encoded command needs. Only typed commands name one.
    pub(crate) needs_of: OnceLock<fn(&[u8]) -> u32>,
    pub(crate) files: OnceLock<Arc<dyn OpenFiles>>,
    progress: Mutex<ApplyProgress>,
    node: Mutex<NodeHandles>,
    is_corrupt: AtomicBool,
}

/// What background tasks do with the open files. They hold the files only during these calls.
pub(crate) trait OpenFiles: Send + Sync {
    /// Runs a query that may read the whole database.
    fn scan(&self, cancel_token: Arc<CancelToken>, query: &Scan<'_>) -> Result<u64, Error>;

    /// Empties the WAL, unless the writer or a reader is using it.
    fn free_wal(&self);
}

pub(crate) type Scan<'a> = dyn Fn(&Connection) -> rusqlite::Result<u64> + 'a;

/// Handles of the Raft node that uses the database. They are set one by one while the node starts.
#[derive(Default)]
struct NodeHandles {
    /// Whether the node has requested the companion. If the application wraps the state machine
    /// and does not forward that call, `peers` is never set.
    has_companion: bool,
    runtime: Option<Arc<dyn Runtime>>,
    peers: Option<Peers>,
    seeds: SeedPool,
    /// The last known active version, which never decreases.
    version: Version,
}

/// What the tasks that run migrations on this server share.
#[derive(Debug, Default)]
pub(crate) struct Migrations {
    /// Lets one task at a time query the members and propose.
    pub(crate) round: async_lock::Mutex<()>,
    pub(crate) finished_rounds: AtomicU64,
    /// The migration that the last round has not proposed, and the condition for which it waits.
    pub(crate) obstacle: Mutex<Option<(u32, String)>>,
    pub(crate) published: Mutex<Explanation>,
    pub(crate) estimate: Mutex<Option<Estimate>>,
}

/// The disk space that a migration probably needs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Estimate {
    pub(crate) number: u32,
    pub(crate) bytes: u64,
    pub(crate) expires_at: Instant,
}

/// What the status says about the next migration.
#[derive(Debug, Default, Eq, PartialEq)]
pub(crate) struct Explanation {
    /// A problem that needs an operator.
    pub(crate) error: Option<String>,
    /// What the migration waits for. That need not be a problem.
    pub(crate) wait: Option<String>,
    /// Tells the same error of another attempt apart, so that it is logged again.
    pub(crate) failed_attempts: u32,
}

impl Server {
    pub(crate) fn new(options: Options) -> Self {
        Self {
            options,
            activity: Activity::default(),
            content: RecentHashes::default(),
            disk: Disk::default(),
            migrations: Migrations::default(),
            needs_of: OnceLock::new(),
            files: OnceLock::new(),
            progress: Mutex::default(),
            node: Mutex::default(),
            is_corrupt: AtomicBool::new(false),
        }
    }

    /// Drops the handles of the previous node, before a new node starts with this database.
    pub(crate) fn disconnect(&self) {
        *lock(&self.node) = NodeHandles::default();
        self.activity.connect(None);
        *lock(&self.migrations.published) = Explanation::default();
    }

    pub(crate) fn expect_peers(&self) {
        lock(&self.node).has_companion = true;
    }

    pub(crate) fn expects_peers(&self) -> bool {
        lock(&self.node).has_companion
    }

    pub(crate) fn connect(&self, peers: Peers) {
        self.activity.connect(Some(peers.clone()));
        lock(&self.node).peers = Some(peers);
    }

    pub(crate) fn attach(&self, runtime: Arc<dyn Runtime>) {
        lock(&self.node).runtime = Some(runtime);
    }

    pub(crate) fn progress(&self) -> MutexGuard<'_, ApplyProgress> {
        lock(&self.progress)
    }

    pub(crate) fn peers(&self) -> Result<Peers, Error> {
        lock(&self.node).peers.clone().ok_or(Error::NotStarted)
    }

    pub(crate) fn runtime(&self) -> Result<Arc<dyn Runtime>, Error> {
        lock(&self.node).runtime.clone().ok_or(Error::NotStarted)
    }

    /// Measures the disk, and reports its space to the node. This call blocks.
    pub(crate) fn measure_disk(&self) -> Option<Usage> {
        self.disk.measure(&self.options.path, self.peers().ok().as_ref())
    }

    pub(crate) async fn measure_disk_in_background(
        self: &Arc<Self>,
    ) -> Result<Option<Usage>, Error> {
        let server = Arc::clone(self);
        run_blocking(&*self.runtime()?, move |_| Ok(server.measure_disk())).await
    }

    pub(crate) fn is_disk_exhausted(&self) -> bool {
        self.measure_disk().is_some_and(|usage| usage.is_exhausted())
    }

    /// Announces the work for the command `at`. Returns `None` without a node, as in a dry run.
    pub(crate) fn begin_long_work(&self, name: String, at: LogId) -> Option<LongWork> {
        // An operator needs the position to skip work that never ends.
        let description = format!("{name} is running (command {at})");
        Some(self.activity.begin(self.runtime().ok()?, name, description))
    }

    /// Proposes anything but a command of the application. Returns its log index.
    pub(crate) async fn propose(&self, operation: Operation<'_>) -> Result<u64, Error> {
        let reason = |error: BoxError| ProposeError::Encoding { reason: error.to_string() };
        let envelope = self.envelope(operation, 0).map_err(reason)?;
        let Applied { log_id, response, .. } = self.peers()?.propose_envelope(envelope).await?;
        crate::response(response).map(|_| log_id.index)
    }

    /// Retries `write` while another process holds the write lock, as long as the node runs. Each
    /// attempt waits for the busy timeout of the connection.
    pub(crate) fn retry_while_locked<T>(
        &self,
        mut write: impl FnMut() -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        let is_busy =
            |error: &_| has_code(error, ffi::SQLITE_BUSY) || has_code(error, ffi::SQLITE_PROTOCOL);
        let mut has_warned = false;
        loop {
            let result = write();
            let should_retry = result.as_ref().is_err_and(is_busy)
                && self.peers().is_ok_and(|peers| !peers.is_stopping());
            if !should_retry {
                return result;
            }

            if !has_warned {
                has_warned = true;
                let database = self.options.path.display();
                let text = "another program has locked the database; waiting for its transaction";
                tracing::warn!(%database, "{text}");
            }
            #[expect(
                clippy::disallowed_methods,
                reason = "SQLite waits for locks in the same way"
            )]
            std::thread::sleep(LOCK_RETRY_DELAY);
        }
    }

    /// Logs a problem that needs an operator, as an event of the node if there is one.
    pub(crate) fn report(&self, problem: String) {
        match self.peers() {
            Ok(peers) => peers.report(problem),
            Err(_) => tracing::error!("{problem}"),
        }
    }

    pub(crate) fn report_corruption(&self, fault: &str) {
        if !self.is_corrupt.swap(true, Ordering::Relaxed) {
            self.report(format!(
                "the database of this server is corrupt ({fault}); {RESET_ADVICE}"
            ));
        }
    }

    /// Returns an error if a quorum has outvoted this database, which must then serve no reads.
    pub(crate) fn check_not_diverged(&self) -> Result<(), ReadError> {
        let has_diverged = lock(&self.node).peers.as_ref().is_some_and(Peers::has_diverged);
        if has_diverged { Err(ReadError::Diverged) } else { Ok(()) }
    }

    /// Transfers leadership to the most up-to-date voter. A leader with a corrupt database cannot
    /// send snapshots, so a lagging follower would never catch up.
    pub(crate) fn transfer_leadership(&self) {
        let Ok(peers) = self.peers() else { return };
        peers.raft().spawn(|raft| async move {
            let status = raft.status();
            let is_voter =
                |id| status.membership.member(id).is_some_and(|peer| peer.role == Role::Voter);
            let others =
                status.progress.iter().filter(|peer| peer.id != status.id && is_voter(peer.id));
            let ready = others.filter(|peer| peer.recently_active && !peer.snapshot);
            if let Some(successor) = ready.max_by_key(|peer| peer.matched) {
                // If this fails, the next failed snapshot transfer triggers another attempt.
                let _ = raft.transfer_leadership(successor.id).await;
            }
        });
    }

    pub(crate) async fn sleep(&self, time: Duration) -> Result<(), Error> {
        let runtime = self.runtime()?;
        runtime.timer(runtime.now() + time).await;
        Ok(())
    }

    /// Encodes an operation for the log with the current time, a new random seed, and this server's
    /// settings, so that all servers apply it with the same inputs. `max_steps` limits the steps of
    /// SQLite's virtual machine, and 0 means no limit.
    pub(crate) fn envelope(
        &self,
        operation: Operation<'_>,
        max_steps: u64,
    ) -> Result<Bytes, BoxError> {
        let mut node = lock(&self.node);
        // Use each format once the cluster has activated it. The newest one is final.
        if !node.version.includes(version::EXACT_RESULTS) {
            node.version = node.peers.as_ref().map(Peers::version).unwrap_or_default();
        }
        let active = node.version;
        let now = node.runtime.as_ref().ok_or(Error::NotStarted)?.wall_clock();
        let seed = node.seeds.take()?;
        drop(node);

        let needs = match (operation, self.needs_of.get()) {
            (Operation::Command(command), Some(needs_of)) if active.includes(version::NEEDS) => {
                needs_of(command)
            }
            _ => 0,
        };

        let time = u64::try_from(now.duration_since(UNIX_EPOCH)?.as_millis())?;
        let inputs = ProposerInputs {
            has_foreign_keys: self.options.has_foreign_keys,
            is_version_8: active.includes(version::HISTORY),
            is_version_11: active.includes(version::EXACT_RESULTS),
            time,
            seed,
            max_steps,
            needs,
            max_rows: None,
        };
        Ok(Envelope { operation, inputs }.encode())
    }
}

/// The delay between attempts to get the write lock. It prevents a busy loop if `on_connect` has
/// set the busy timeout to zero.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);
