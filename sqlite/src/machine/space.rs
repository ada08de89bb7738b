//! Lets the state machine wait for disk space, or for a file descriptor.
//!
//! Servers with equal disks fill them at the same command. If they stopped, no server would even
//! serve reads. They cannot reject the command either, because another server may have applied it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kontiki::runtime::Runtime;
use kontiki::storage::StorageError;
use kontiki::{BoxError, LogId};

use crate::activity::LongWork;
use crate::server::Server;

/// A write has lacked a resource, and was rolled back completely, so it can be repeated.
#[derive(Debug, thiserror::Error)]
#[error("{error}")]
pub(super) struct Shortage {
    resource: Resource,
    error: BoxError,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Resource {
    /// SQLite cannot open a file, usually because clients have taken all file descriptors.
    File,
    Space,
}

impl Shortage {
    /// Wraps an error of SQLite. If it is not retried, the node treats it as any disk failure.
    pub(super) fn wrap(resource: Resource, error: BoxError) -> BoxError {
        StorageError::Other(Arc::new(Self { resource, error })).into()
    }

    /// Returns the missing resource, if `error` is a shortage.
    pub(super) fn resource_of(error: &BoxError) -> Option<Resource> {
        let Some(StorageError::Other(inner)) = error.downcast_ref() else { return None };
        inner.downcast_ref::<Self>().map(|shortage| shortage.resource)
    }
}

/// The retries of one write. The status shows the wait until this value is dropped.
pub(super) struct SpaceWait {
    server: Arc<Server>,
    /// The start of the last attempt. `None` until the first retry.
    retried_at: Option<Instant>,
    backoff: Duration,
    work: Option<LongWork>,
}

impl SpaceWait {
    pub(super) fn new(server: &Arc<Server>) -> Self {
        Self { server: Arc::clone(server), retried_at: None, backoff: INITIAL_BACKOFF, work: None }
    }

    /// Waits until the write that has failed with `error` should be repeated. Returns that error if
    /// it is no [`Shortage`], if the node stops, or if there is no node that could end the wait.
    ///
    /// `command` is the position of the command that the write belongs to, if any.
    pub(super) async fn until_retry(
        &mut self,
        error: BoxError,
        command: Option<LogId>,
    ) -> Result<(), BoxError> {
        let resource = Shortage::resource_of(&error).filter(|_| self.server.expects_peers());
        let Some(resource) = resource else { return Err(error) };

        // There is no runtime to wait on until a node has been started.
        let Ok(runtime) = self.server.runtime() else {
            return Err(error);
        };

        // The first retry follows at once, because the writer has just emptied the WAL.
        if let Some(retried_at) = self.retried_at {
            if self.work.is_none() {
                self.work = Some(self.announce(Arc::clone(&runtime), resource, &error, command));
            }

            // A failure to open a file is quick, and costs no disk space.
            if resource == Resource::File {
                self.backoff = INITIAL_BACKOFF;
            }
            let attempt_time = runtime.now().saturating_duration_since(retried_at);
            if !self.pause(attempt_time).await? {
                return Err(error);
            }
        }
        self.retried_at = Some(runtime.now());
        Ok(())
    }

    fn announce(
        &self,
        runtime: Arc<dyn Runtime>,
        resource: Resource,
        error: &BoxError,
        command: Option<LogId>,
    ) -> LongWork {
        let position = command.map(|at| format!(" (command {at})")).unwrap_or_default();
        let (name, advice) = match resource {
            Resource::File => ("a file", FILE_ADVICE),
            Resource::Space => ("disk space", SPACE_ADVICE),
        };
        let description = format!("the database waits for {name}{position}");

        let server = &self.server;
        server.disk.set_waiting(resource == Resource::Space);
        server.report(format!("{description}: {error}; {advice}"));
        server.activity.begin(runtime, format!("the wait for {name}"), description)
    }

    /// Waits until the disk has more space than now, or a backoff has passed. Returns `false` if
    /// the node stops.
    ///
    /// The backoff is for limits that a measurement does not show, such as that of the temporary
    /// directory. Each attempt may fill the disk again, so it grows with the `attempt_time`.
    async fn pause(&mut self, attempt_time: Duration) -> Result<bool, crate::Error> {
        let server = &self.server;
        let runtime = server.runtime()?;
        let retry_at = runtime.now() + self.backoff.max(PAUSES_PER_ATTEMPT * attempt_time);
        self.backoff = MAX_BACKOFF.min(2 * self.backoff);

        let available_bytes = async || {
            let usage = server.measure_disk_in_background().await?;
            Ok::<_, crate::Error>(usage.map_or(0, |usage| usage.available_bytes))
        };
        let enough_bytes = available_bytes().await? + MIN_GAINED_BYTES;
        loop {
            server.sleep(POLL_INTERVAL).await?;
            if server.peers().is_ok_and(|peers| peers.is_stopping()) {
                return Ok(false);
            }
            if runtime.now() >= retry_at || available_bytes().await? >= enough_bytes {
                return Ok(true);
            }
        }
    }
}

impl Drop for SpaceWait {
    fn drop(&mut self) {
        // The next measurement reports this to the node.
        if self.work.is_some() {
            self.server.disk.set_waiting(false);
        }
    }
}

const FILE_ADVICE: &str = "raise the limit on open files, accept fewer clients, or check the \
    permissions of the temporary directory";
const SPACE_ADVICE: &str = "free space on its volume or in the temporary directory, see \
    kontiki::guide::full_disk";
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Without more space, failing attempts get at most this part of the time.
const PAUSES_PER_ATTEMPT: u32 = 10;
/// The additional space that justifies an earlier retry.
const MIN_GAINED_BYTES: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
