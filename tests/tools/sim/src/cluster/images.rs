//! Images of the disk of a running server, to which it can be set back.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::io::copy;
use kontiki::runtime::Runtime as _;
use kontiki::storage::{
    LogStore as _, MemoryLogStore, MemorySnapshotStore, SnapshotStore as _, WriteBatch,
};
use kontiki::{BoxError, Membership, NodeId};

use super::{Cluster, Volume};
use crate::checker::DiskImage;

/// Everything that a server had stored at one moment.
pub(crate) struct Image {
    pub(crate) id: NodeId,
    /// The membership that the server reported then.
    pub(crate) members: Membership,
    model: DiskImage,
    directory: String,
    stores: MemoryStores,
    volume: Volume,
}

/// The stores of a server whose data are objects in memory.
#[derive(Clone, Default)]
pub(crate) struct MemoryStores {
    pub(crate) log: MemoryLogStore,
    pub(crate) snapshots: MemorySnapshotStore,
}

impl Cluster {
    /// Copies all that server `n` has stored, so that a fault can later roll its disk back.
    ///
    /// Returns `None` unless the server is a running member whose own data is in place and can be
    /// copied.
    pub(crate) fn take_image(&self, n: u64) -> Option<Image> {
        let raft = self.raft(n)?;
        // Skip a data directory that is being opened or moved, and a user's real database.
        if self.uses_path(n) || self.has_real_databases() {
            return None;
        }
        let status = raft.status();
        let is_running_member = status.member().is_some() && status.stop_reason.is_none();
        if !is_running_member || !self.has_data_of(status.id) {
            return None;
        }

        // Depending on the run, the log and the snapshots are in memory or in files. Copy both.
        let stores = self.with(n, |server| MemoryStores {
            log: server.log.clone(),
            snapshots: server.snapshots.clone(),
        });
        let stores = stores.image().now_or_never()?.ok()?;
        let directory = format!("image-{}", self.sim.process(0).random());
        self.sim.copy_directory(n, &self.data_dir(n), &directory);

        // Also copy the checker's model of the disk, and the data of the state machine.
        let id = status.id;
        let model = self.checker.image(status.id);
        let volume = self.copy_volume(n);
        Some(Image { id, members: status.membership, model, directory, stores, volume })
    }

    /// Sets the data directory of a server that is down back to an image, and optionally its
    /// durable state, too.
    pub(crate) fn restore_image(self: &Arc<Self>, n: u64, image: Image, with_state: bool) {
        let Image { id, model, directory, stores, volume, .. } = image;
        self.checker.note(|| format!("server {id} is set back to an image"));
        self.checker.restore_image(id, model);

        self.release_old_data(n);
        self.sim.move_directory(n, &directory, &self.data_dir(n));
        self.with(n, |server| {
            server.log = stores.log;
            server.snapshots = stores.snapshots;
        });
        self.with(n, |server| server.marked = None);
        if with_state {
            self.replace_volume(n, volume);
        }
    }
}

impl MemoryStores {
    /// Returns a copy that shares nothing with these stores.
    pub(crate) async fn image(&self) -> Result<Self, BoxError> {
        let mut image = Self::default();
        let recovered = self.log.clone().recover().await?;
        let indexes = recovered.base.log_id.index + 1..recovered.last.index + 1;
        let entries = if indexes.is_empty() {
            Vec::new()
        } else {
            self.log.reader().read(indexes, u64::MAX).await?
        };

        let batch = WriteBatch {
            identity: recovered.identity,
            reset_to: Some(recovered.base),
            hard_state: Some(recovered.hard_state),
            entries,
            sync: true,
            ..WriteBatch::default()
        };
        image.log.write(batch).await?;

        for meta in self.snapshots.list().await? {
            let mut sink = image.snapshots.create(meta.clone()).await?;
            copy(self.snapshots.open(&meta, 0).await?, &mut sink).await?;
            sink.commit().await?;
        }
        Ok(image)
    }
}
