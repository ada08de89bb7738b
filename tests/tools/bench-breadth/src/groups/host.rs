//! The group `groups`: a [`Host`] with few and with many Raft groups.

use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use kontiki::host::{GroupError, Kind};
use kontiki::{BoxError, BoxResult, GroupId, Host, Node, Raft};
use kontiki_transport_tcp::Tcp;

use crate::closed_loop::ClosedLoop;
use crate::cluster::Cluster;
use crate::failures::Failures;
use crate::runtime::{self, MAX_WAIT};
use crate::server::{Server, Site};
use crate::store::{self, Store};
use crate::timed;

pub(super) async fn run() -> Result<(), BoxError> {
    for count in [4, 1_000] {
        let cluster = Cluster::<Host>::start().await?;
        // All clients use one server, which forwards requests to the leaders of the groups.
        let groups = Groups { host: cluster.leader()?, count };

        timed::once(&format!("{count} groups: create"), groups.create()).await?;
        for clients in [1, 64] {
            let name = format!("{count} groups: write 100 B, {clients} clients");
            ClosedLoop::new(name, clients).run(groups.clone(), Groups::write).await;
        }
        for clients in [1, 64] {
            let name = format!("{count} groups: read, {clients} clients");
            ClosedLoop::new(name, clients).run(groups.clone(), Groups::read).await;
        }

        runtime::sleep(TIME_TO_SLEEP).await;
        let idle = async {
            runtime::sleep(IDLE_TIME).await;
            BoxResult::Ok(())
        };
        timed::once(&format!("{count} groups: idle"), idle).await?;

        cluster.stop().await?;
    }
    Ok(())
}

/// The Raft groups from 1 to `count`. The operations use them in turn.
#[derive(Clone)]
struct Groups {
    host: Host,
    count: u64,
}

impl Groups {
    /// Creates the groups, and waits until each of them has a leader.
    async fn create(&self) -> Result<(), BoxError> {
        let creations = stream::iter(1..=self.count).map(|id| self.host.create(GroupId(id), KIND));
        let mut results = creations.buffer_unordered(MAX_CONCURRENT_CREATIONS);

        let mut timeouts = Failures::default();
        while let Some(result) = results.next().await {
            match result {
                // The group exists, and gets its leader later.
                Err(GroupError::Pending { .. }) => timeouts.record(result),
                result => result?,
            }
        }
        timeouts.print("calls of `create` in the next row");

        let have_leaders = || self.host.groups().iter().all(|group| group.leader.is_some());
        runtime::poll_until("a leader of each group", have_leaders).await
    }

    async fn write(self, number: u64) -> Result<(), BoxError> {
        Ok(self.node(number)?.propose(&store::small_write(number)).await?)
    }

    async fn read(self, number: u64) -> Result<usize, BoxError> {
        Ok(self.node(number)?.read(|store| store.text.len()).await?)
    }

    fn node(&self, number: u64) -> Result<Node<Store>, GroupError> {
        self.host.node(GroupId(number % self.count + 1))
    }
}

impl Server for Host {
    async fn start(site: Site<'_>) -> Result<Self, BoxError> {
        let kind = Kind::new(KIND, |_| Store::default());
        let builder = Self::builder(runtime::current())
            .data_dir(site.data_dir)
            .transport(Tcp::listen(site.address))
            .cluster(site.cluster)
            .kind(kind.configure(|config| config.exactly_once = true));
        Ok(builder.start().await?)
    }

    fn raft(&self) -> &Raft {
        self.raft()
    }

    async fn wait_until_ready(&self) -> Result<(), BoxError> {
        Ok(self.ready(MAX_WAIT).await?)
    }

    async fn stop(self) -> Result<(), BoxError> {
        Ok(self.shutdown().await?)
    }
}

/// The time in which all groups fall asleep after their last request.
const TIME_TO_SLEEP: Duration = Duration::from_secs(15);
const IDLE_TIME: Duration = Duration::from_secs(15);
const KIND: &str = "store";
const MAX_CONCURRENT_CREATIONS: usize = 100;
