//! Retires the witness of the old cluster when a backup is restored to a new one.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::restore::{RANDOM_ID_BIT, restore_after};
use super::witness::{open_store, write_final_record};
use crate::backup::RestoreError;
use crate::common::id::{ClusterId, NodeId, RaftId};
use crate::core::witness::{ObjectId, Record};
use crate::driver::WitnessStore;
use crate::runtime::{ByteReader, Runtime};
use crate::storage::{LogStore, SnapshotStore};
use crate::witness::Witness;

/// The witness of a cluster that a restored backup replaces.
///
/// One old server and the witness are a quorum. If such a server starts after a plain
/// [`restore`](super::restore()), it accepts writes beside the new cluster (split brain). The
/// methods of this type also write a final record, which stops that server with
/// [`StopReason::Recovered`](crate::StopReason::Recovered). **Do not use them if the old cluster
/// must continue**, for example to restore a copy for tests.
///
/// A backup does not name the object of the witness, because the cluster may have exchanged the
/// witness since. Set the [name of the object](Self::with_object), the
/// [names in the store](Self::with_listing), or both.
#[derive(Debug)]
pub struct OldWitness {
    runtime: Arc<dyn Runtime>,
    store: Arc<dyn Witness>,
    object: Option<String>,
    listing: BTreeSet<String>,
}

impl OldWitness {
    /// Uses the store in which the old cluster kept its witness.
    pub fn new(runtime: Arc<dyn Runtime>, store: Arc<dyn Witness>) -> Self {
        Self { runtime, store, object: None, listing: BTreeSet::new() }
    }

    /// Sets the name of the object, which must exist.
    /// [`witness_object`](super::StoppedServer::witness_object) returns it for the data of a server
    /// that was a voter until the old cluster stopped.
    #[must_use]
    pub fn with_object(self, name: impl Into<String>) -> Self {
        Self { object: Some(name.into()), ..self }
    }

    /// Sets the names of all objects in the store, so that each witness that the old cluster ever
    /// had there is retired. Names that are not those of a witness are ignored.
    ///
    /// Without [`with_object`](Self::with_object), the old cluster is the one whose record names a
    /// server of the backup. This requires that kontiki has chosen the ids of the servers.
    #[must_use]
    pub fn with_listing(self, names: impl IntoIterator<Item = String>) -> Self {
        Self { listing: names.into_iter().collect(), ..self }
    }

    /// Like [`restore`](super::restore()), but retires the witness after it has checked the backup.
    /// Returns the names of the objects that now have a final record.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError::Witness`] if the object is not found or cannot be replaced. After
    /// any error, the server has no data, and the call can be repeated.
    pub async fn restore(
        &self,
        backup: ByteReader,
        log: Box<dyn LogStore>,
        snapshots: Arc<dyn SnapshotStore>,
    ) -> Result<Vec<String>, RestoreError> {
        let retire = |servers| async {
            self.retire(servers).await.map_err(|reason| RestoreError::Witness { reason })
        };
        restore_after(retire, backup, &*self.runtime, log, snapshots).await
    }

    /// Disables the witness (tiebreaker) of the cluster that a restored backup replaces, so that no
    /// old server can form a quorum with it. `servers` are the members that the backup names.
    ///
    /// A witness is an object in an external store, and grants no more votes once it holds a final
    /// record. Returns the names of the objects that have received such a record.
    async fn retire(&self, servers: Vec<NodeId>) -> Result<Vec<String>, String> {
        let store = open_store(self.runtime.clone(), self.store.clone());

        // Identify the old cluster by the object that the operator has named, or else by its
        // servers.
        let mut objects = Vec::new();
        let clusters = match &self.object {
            Some(name) => {
                let invalid = || format!("{name:?} is not the name of a witness");
                let id = parse(name).ok_or_else(invalid)?;
                // If this is the wrong store, the read fails before anything is written there.
                store.read(id).await.map_err(|problem| format!("{name}: {}", problem.reason()))?;
                objects.push(id);
                vec![id.cluster]
            }
            None => self.clusters_of(&store, &servers).await?,
        };

        // A cluster can exchange its witness, and a server that was offline may use a newer or an
        // older one. So add that cluster's other objects from the listing of the store.
        for id in self.listed().filter(|id| clusters.contains(&id.cluster)) {
            if objects.contains(&id) {
                continue;
            }
            // A missing or corrupt object has no record, and grants no vote anyway.
            let record = read_listed(&store, id).await?;
            if record.is_some() {
                objects.push(id);
            }
        }

        // Disable the objects. The callback is empty, because the replaced records do not matter.
        for id in &objects {
            let written = write_final_record(&store, *id, |_, _| ()).await;
            written.map_err(|reason| format!("{}: {reason}", id.name()))?;
        }
        Ok(objects.into_iter().map(ObjectId::name).collect())
    }

    /// Finds the clusters to which `servers` belonged, by searching the listed witness (tiebreaker)
    /// objects for records that name one of these servers. Fails if there is none.
    async fn clusters_of(
        &self,
        store: &WitnessStore,
        servers: &[NodeId],
    ) -> Result<Vec<ClusterId>, String> {
        // Only random ids, which have the highest bit, identify a server. Two clusters with the
        // configured ids 1 and 2 may share a store, and the caller would disable the witness of the
        // wrong cluster.
        let random_ids: Vec<u64> =
            servers.iter().map(|id| id.raft_id()).filter(|id| id & RANDOM_ID_BIT != 0).collect();

        let mut clusters = Vec::new();
        for id in self.listed() {
            let record = read_listed(store, id).await?;
            let server = record.and_then(|record| record.server);
            if server.is_some_and(|server| random_ids.contains(&server.0)) {
                clusters.push(id.cluster);
            }
        }

        if clusters.is_empty() {
            return Err("the name of its object is unknown, and must be given".to_owned());
        }
        Ok(clusters)
    }

    fn listed(&self) -> impl Iterator<Item = ObjectId> {
        self.listing.iter().filter_map(|name| parse(name))
    }
}

/// Returns `None` for an object that is missing or corrupt, and therefore grants no vote.
async fn read_listed(store: &WitnessStore, id: ObjectId) -> Result<Option<Record>, String> {
    match store.read(id).await {
        Ok((record, ..)) => Ok(Some(record)),
        Err(problem) if problem.needs_new_object() => Ok(None),
        Err(problem) => Err(format!("{}: {}", id.name(), problem.reason())),
    }
}

/// The inverse of [`ObjectId::name`].
fn parse(name: &str) -> Option<ObjectId> {
    let (cluster, witness) = name.split_once('-')?;
    let cluster = ClusterId::from_bytes(u128::from_str_radix(cluster, 16).ok()?.to_be_bytes());
    let id = ObjectId { cluster, witness: RaftId(u64::from_str_radix(witness, 16).ok()?) };
    (id.name() == name).then_some(id)
}
