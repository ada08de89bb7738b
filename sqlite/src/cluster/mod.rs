//! Coordination with the Raft node and its peers: migrations, divergence checks, and ambiguous
//! errors.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, UNIX_EPOCH};

use kontiki::runtime::Runtime;
use kontiki::{Applied, BoxError, Bytes, Companion, Peers, ProposeError, Role};
use rusqlite::ffi;

pub(crate) mod ambiguous;
pub(crate) mod comparison;
pub(crate) mod migrations;
mod outcomes;
mod queries;
pub(crate) mod tables;

use self::comparison::ComparisonHistory;
use self::migrations::Migrations;
use crate::content::ContentHasher;
use crate::envelope::{Envelope, Operation, ProposerInputs, SeedPool};
use crate::error::has_code;
use crate::lock::lock;
use crate::progress::ApplyProgress;
use crate::{Error, Options};

/// The in-memory state of this replica. It is separate from the open files, so that the node's
/// background tasks can hold it without keeping the database locked.
pub(crate) struct Server {
    pub(crate) options: Options,
    pub(crate) content: ContentHasher,
    pub(crate) comparisons: ComparisonHistory,
    migrations: Migrations,
    progress: Mutex<ApplyProgress>,
    node: Mutex<NodeHandles>,
    is_corrupt: AtomicBool,
}

/// Handles of the Raft node that uses the database. They are set one by one while the node starts.
#[derive(Default)]
struct NodeHandles {
    /// Whether the node has requested the [`Companion`]. If the application wraps the state machine
    /// and does not forward that call, `peers` is never set.
    has_companion: bool,
    runtime: Option<Arc<dyn Runtime>>,
    peers: Option<Peers>,
    seeds: SeedPool,
}

impl Server {
    pub(crate) fn new(options: Options) -> Self {
        let (content, comparisons, migrations, progress, node, is_corrupt) = Default::default();
        Self { options, content, comparisons, migrations, progress, node, is_corrupt }
    }

    /// Drops the handles of the previous node, before a new node starts with this database.
    pub(crate) fn disconnect(&self) {
        *lock(&self.node) = NodeHandles::default();
    }

    pub(crate) fn companion(self: &Arc<Self>) -> Arc<dyn Companion> {
        lock(&self.node).has_companion = true;
        Arc::new(ServerCompanion(Arc::downgrade(self)))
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

    /// Proposes a migration, a vacuum or a comparison. Returns its log index.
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
            match write() {
                Err(error) if is_busy(&error) && self.peers().is_ok_and(|it| !it.is_stopping()) => {
                }
                result => return result,
            }
            if !std::mem::replace(&mut has_warned, true) {
                let database = self.options.path.display();
                tracing::warn!(%database, "another program has locked the database; waiting");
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

    /// Transfers leadership to the most up-to-date voter. A leader with a corrupt database cannot
    /// send snapshots, so a lagging follower would never catch up.
    pub(crate) fn transfer_leadership(&self) {
        let Ok(peers) = self.peers() else { return };
        peers.raft().spawn(|raft| async move {
            let status = raft.status();
            let is_voter =
                |id| status.membership.member(id).is_some_and(|it| it.role == Role::Voter);
            let others = status.progress.iter().filter(|it| it.id != status.id && is_voter(it.id));
            let ready = others.filter(|it| it.recently_active && !it.snapshot);
            if let Some(successor) = ready.max_by_key(|it| it.matched) {
                // If this fails, the next failed snapshot transfer triggers another attempt.
                let _ = raft.transfer_leadership(successor.id).await;
            }
        });
    }

    async fn sleep(&self, time: Duration) -> Result<(), Error> {
        let runtime = self.runtime()?;
        runtime.timer(runtime.now() + time).await;
        Ok(())
    }

    pub(crate) fn envelope(
        &self,
        operation: Operation<'_>,
        max_steps: u64,
    ) -> Result<Bytes, BoxError> {
        let (now, seed) = {
            let node = &mut *lock(&self.node);
            (node.runtime.as_ref().ok_or(Error::NotStarted)?.wall_clock(), node.seeds.take()?)
        };
        let time = u64::try_from(now.duration_since(UNIX_EPOCH)?.as_millis())?;
        let inputs = ProposerInputs {
            has_foreign_keys: self.options.has_foreign_keys,
            time,
            seed,
            max_steps,
        };
        Ok(Envelope { operation, inputs }.encode())
    }
}

/// The [`Companion`] of the state machine. The reference is weak to avoid a cycle: [`Server`] holds
/// a handle of the node, and the node holds the companion.
struct ServerCompanion(Weak<Server>);

impl Companion for ServerCompanion {
    fn start(&self, peers: Peers) {
        let Some(server) = self.0.upgrade() else { return };
        lock(&server.node).peers = Some(peers.clone());
        let [for_outcomes, for_tables, for_migrations] = [(); 3].map(|()| Arc::clone(&server));
        // The tasks fail only if the node stops.
        peers
            .raft()
            .spawn(|_| async move { drop(outcomes::compare_periodically(&for_outcomes).await) });
        peers
            .raft()
            .spawn(|_| async move { drop(tables::compare_periodically(&for_tables).await) });
        if !server.options.migrations.is_empty() {
            peers.raft().spawn(|_| async move {
                drop(migrations::run_when_possible(&for_migrations).await)
            });
        }
    }

    fn wrap(&self, command: &[u8]) -> Result<Bytes, BoxError> {
        let server = self.0.upgrade().ok_or(Error::Closed)?;
        server.envelope(Operation::Command(command), server.options.max_steps)
    }

    fn respond(&self, query: &[u8]) -> Option<Bytes> {
        queries::respond(&*self.0.upgrade()?, query)
    }

    fn has_imported_state(&self) -> bool {
        self.0.upgrade().is_some_and(|server| server.progress().is_imported())
    }
}

impl fmt::Debug for ServerCompanion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Database")
            .field(&self.0.upgrade().map(|it| it.options.path.clone()))
            .finish()
    }
}

/// The advice for a server whose database is corrupt or differs.
pub(crate) const RESET_ADVICE: &str = "\
    if the other servers are healthy, stop this one, run `kontiki data reset`, and start it again; \
    otherwise, restore a backup";
/// The delay between attempts to get the write lock. It prevents a busy loop if `on_connect` has
/// set the busy timeout to zero.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);
