//! Starts servers with many groups.

use std::sync::Arc;
use std::time::Duration;

use kontiki::host::{Host, Kind};
use kontiki::runtime::sim::SimProcess;
use kontiki::transport::Bound;
use kontiki::{Parts, Raft, StartError};

use super::MAX_CREATIONS;
use super::catalog::Numbered;
use crate::cluster::Cluster;
use crate::machine::Registers;
use crate::own_id::OwnId;

impl Cluster {
    /// Starts server `n` as a `Host`, which runs many Raft groups, with wrappers that report to the
    /// checkers. Returns its node of the catalog: the group of all servers that lists the other
    /// groups.
    pub(crate) async fn start_host(
        self: &Arc<Self>,
        n: u64,
        process: &Arc<SimProcess>,
        id: OwnId,
    ) -> Result<Raft, StartError> {
        let transport = self.transport(n, process).await?;
        let mut config = self.node_config(n);

        // The periodic verification of files (scrubbing) wakes idle groups. Switch it off in full
        // runs, which check that such groups stay silent.
        let scrub_every = if self.options.is_short { config.scrub_every } else { Duration::ZERO };
        let group_snapshot_after = config.snapshot_after_entries;
        let release = self.release(n);
        // The catalog takes frequent snapshots, so that the shared log becomes small once all
        // groups are removed. The other groups keep the original threshold.
        config.snapshot_after_entries = group_snapshot_after.min(MAX_CATALOG_ENTRIES);

        let cluster = Arc::clone(self);
        let runtime = Arc::clone(process);
        let mut builder = Host::builder(Arc::clone(process))
            .data_dir(self.data_dir(n))
            .store_config(self.store_config())
            .transport(Bound::new(transport, self.address(n)))
            .configure(|host_config| *host_config = config)
            .wrap_parts(move |parts| cluster.watch_catalog(n, &runtime, &id, parts));
        if self.is_single(n) {
            builder = builder.single_server();
        }

        let cluster = Arc::clone(self);
        builder = builder.on_deleted(move |replica| {
            cluster.groups.lock().deleted.insert(replica);
        });

        // Register one kind of state machine for each group that the run may ever create. The kind
        // tells a starting replica to which group's checker it reports.
        for creation in 0..MAX_CREATIONS {
            let cluster = Arc::clone(self);
            let runtime = Arc::clone(process);
            let name = creation.to_string();
            let is_small = self.options.has_small_groups && creation % 2 == 1;
            let kind = Kind::state_machine(name, |_, _| Box::new(Registers::default()))
                .replicas(if is_small { 2 } else { 3 })
                .configure(move |config| {
                    config.snapshot_after_entries = group_snapshot_after;
                    config.application_version = release;
                    config.scrub_every = scrub_every;
                })
                .wrap_parts(move |parts| cluster.watch_replica(n, &runtime, creation, parts));
            builder = builder.kind(kind);
        }

        // One more kind has a defective state machine, to test the isolation between groups.
        let host = builder.kind(self.broken_kind(n, scrub_every)).start().await?;
        let raft = host.raft().clone();
        self.groups.lock().hosts.insert(n, host);
        Ok(raft)
    }

    /// Wraps the components of the node that all servers have.
    fn watch_catalog(&self, n: u64, process: &Arc<SimProcess>, id: &OwnId, parts: Parts) -> Parts {
        let machine = self.watch_machine(n, process, id, (parts.state_machine, None));
        let parts = Parts { state_machine: Box::new(Numbered(machine)), ..parts };
        self.watch_parts(n, process, id, parts)
    }

    /// Wraps the components of a replica that is about to start.
    fn watch_replica(
        &self,
        n: u64,
        process: &Arc<SimProcess>,
        creation: u64,
        parts: Parts,
    ) -> Parts {
        let group = self.groups.created(creation).expect("an operator has created the group");
        let id = parts.config.id.expect("the id of a replica is chosen before it starts");
        let cluster = group.cluster;
        let registers = Registers::default();
        cluster.open_replica(n, id, registers.clone());
        cluster.checker.note(|| format!("server {n} opens replica {id}"));

        let volume = self.groups.lock().volumes.entry(id).or_default().clone();
        cluster.replace_volume(n, volume);
        cluster.set_release(n, self.release(n));

        let id = OwnId::fixed(id);
        let durable = cluster.open_durable(n, &registers);
        let machine = cluster.watch_machine(n, process, &id, (Box::new(registers), durable));
        cluster.watch_parts(n, process, &id, Parts { state_machine: Box::new(machine), ..parts })
    }
}

/// The maximum number of entries after which the catalog takes a snapshot, so that the common log
/// becomes small when all groups have been removed.
const MAX_CATALOG_ENTRIES: u64 = 50;
