//! Lets listed servers form a cluster only once.
//!
//! Servers that have all lost their volumes look like those of a new cluster. So one of them needs
//! a permit, a file that an operator creates on its volume. A server deletes the permit as soon as
//! it has a cluster, and a missing volume cannot have it.

use std::io;
use std::time::{Duration, Instant};

use futures::FutureExt as _;

use crate::driver::context::NodeContext;
use crate::driver::job_done::JobDone;
use crate::driver::jobs::spawn_job;
use crate::driver::server_env::ServerEnv;
use crate::membership::{Decision, FormationProblem};
use crate::parts::Parts;
use crate::runtime::BoxFuture;
use crate::storage::{PERMIT, PermitFile};

/// Whether a node needs a permit, and where it would be.
#[derive(Default)]
pub(crate) struct PermitSettings {
    is_required: bool,
    file: Option<PermitFile>,
}

impl PermitSettings {
    pub(crate) fn new(parts: &Parts, server: &ServerEnv) -> io::Result<Self> {
        let Parts { config, runtime, transport, log, .. } = parts;
        let is_harmless = runtime.is_simulated() || log.is_in_memory();
        if is_harmless && config.permit_file.is_none() {
            return Ok(Self::default());
        }

        let mut addresses = config.cluster.iter().chain([&config.address]);
        let is_local = addresses.all(|address| transport.is_local(address));
        let in_data_dir = server.data_dir.as_ref().map(|directory| directory.path().join(PERMIT));
        let path = config.permit_file.clone().or(in_data_dir);
        Ok(Self {
            is_required: config.permit_file.is_some() || !is_local,
            file: path.map(|path| PermitFile::new(&**runtime, path)).transpose()?,
        })
    }
}

#[derive(Default)]
pub(crate) struct Permit {
    is_required: bool,
    /// `None` if this server has no place for a permit, or no further use for it.
    file: Option<PermitFile>,
    /// The result of the last check.
    exists: bool,
    /// The pending check. Ticks poll it, because a network disk may hang.
    check: Option<BoxFuture<'static, io::Result<bool>>>,
    next_check: Option<Instant>,
    next_deletion: Option<Instant>,
}

impl Permit {
    pub(crate) fn new(PermitSettings { is_required, file }: PermitSettings) -> Self {
        Self { is_required, file, ..Self::default() }
    }

    /// Looks for the permit while this server has no cluster, and deletes it afterwards.
    pub(super) fn tick(&mut self, node: &NodeContext) {
        if self.file.is_none() {
            return;
        }

        if !node.shared.local().cluster.is_nil() {
            self.delete(node);
        } else if self.is_required {
            self.look(node.now);
        }
    }

    /// Replaces the decision to form a cluster, unless this server may do so.
    pub(super) fn restrict(&self, decision: Decision) -> Decision {
        if !self.is_required || self.exists || !matches!(decision, Decision::Create(_)) {
            return decision;
        }

        let path = self.file.as_ref().map(|file| file.path.clone());
        Decision::Wait(FormationProblem::NoPermit { path })
    }

    fn look(&mut self, now: Instant) {
        let Some(file) = &self.file else { return };
        if self.check.is_none() && self.next_check.is_none_or(|due| now >= due) {
            self.next_check = Some(now + CHECK_INTERVAL);
            let file = file.clone();
            self.check = Some(Box::pin(async move { file.is_usable().await }));
        }

        let Some(result) = self.check.as_mut().and_then(|check| check.now_or_never()) else {
            return;
        };
        self.check = None;
        if let Err(error) = &result {
            tracing::warn!(
                %error,
                path = %file.path.display(),
                "cannot use the permit; the server must be able to read and write its directory"
            );
            self.next_check = Some(now + RETRY_INTERVAL);
        }
        self.exists = result.unwrap_or(false);
    }

    /// Deletes the permit now, and again from time to time: the deletion may fail, and an operator
    /// may create the file again.
    fn delete(&mut self, node: &NodeContext) {
        if self.next_deletion.is_some_and(|due| node.now < due) {
            return;
        }
        self.next_deletion = Some(node.now + DELETION_INTERVAL);

        let file = if self.is_required { self.file.clone() } else { self.file.take() };
        let Some(file) = file else { return };
        spawn_job(&*node.env.runtime, &node.shared, async move {
            if let Err(error) = file.delete().await {
                tracing::error!(
                    %error,
                    path = %file.path.display(),
                    "cannot delete the permit; delete it, or the servers may form an empty cluster"
                );
            }
            JobDone::Ended
        });
    }
}

impl std::fmt::Debug for Permit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Permit").field("exists", &self.exists).finish_non_exhaustive()
    }
}

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const DELETION_INTERVAL: Duration = Duration::from_secs(60);
