//! The four servers. In production, each one is a process on a machine of its own.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use kontiki::host::{GroupError, Host, Kind};
use kontiki::runtime::{Runtime as _, Smol};
use kontiki::transport::{Bind as _, BindError, Bound};
use kontiki::{Error, GroupId, Node};
use kontiki_transport_tcp::Tcp;
use tempfile::TempDir;

use crate::{Shard, shards};

pub(crate) struct Servers {
    data: TempDir,
    /// A server that does not run is `None`.
    hosts: RefCell<Vec<Option<Host>>>,
    /// The server that receives the next request.
    next: Cell<usize>,
}

impl Servers {
    pub(crate) async fn start() -> Result<Self, Error> {
        // Each server needs the addresses of all servers.
        let ports = try_join_all((0..COUNT).map(|_| listen())).await?;
        let addresses: Vec<String> = ports.iter().map(|port| port.address.clone()).collect();

        let data = tempfile::tempdir()?;
        let hosts = RefCell::new(vec![None; COUNT]);
        let servers = Self { data, hosts, next: Cell::new(0) };
        for (number, port) in ports.into_iter().enumerate() {
            servers.start_one(number, port, &addresses).await?;
        }
        try_join_all(servers.running().iter().map(|host| host.ready(TIMEOUT))).await?;
        Ok(servers)
    }

    /// Starts a server with its data, at another address.
    pub(crate) async fn restart(&self, number: usize) -> Result<(), Error> {
        let others = self.running();
        let others: Vec<String> = others.iter().map(|host| host.raft().address().into()).collect();
        self.start_one(number, listen().await?, &others).await
    }

    async fn start_one(
        &self,
        number: usize,
        port: Bound,
        addresses: &[String],
    ) -> Result<(), Error> {
        let host = Host::builder(Smol::new())
            .data_dir(self.data.path().join(number.to_string()))
            .transport(port)
            .cluster(addresses)
            .kind(Kind::new("shard", |_group| Shard::default()))
            .exactly_once()
            .start()
            .await?;
        self.hosts.borrow_mut()[number] = Some(host);
        Ok(())
    }

    pub(crate) async fn shut_down(&self, number: usize) -> Result<(), Error> {
        let host = self.hosts.borrow_mut()[number].take();
        Ok(host.ok_or("the server does not run")?.shutdown().await?)
    }

    pub(crate) async fn shut_down_all(&self) -> Result<(), Error> {
        try_join_all(self.running().into_iter().map(Host::shutdown)).await?;
        Ok(())
    }

    /// Sends a request to the next server. If it fails, repeats it at the server after that. This
    /// program can also repeat writes, because a second one changes nothing.
    pub(crate) async fn request<T, E: Into<Error>>(
        &self,
        shard: GroupId,
        send: impl AsyncFn(Node<Shard>) -> Result<T, E>,
    ) -> Result<T, Error> {
        retry(async || {
            let server = self.next.get();
            self.next.set((server + 1) % COUNT);
            send(self.find(server, shard)?).await.map_err(Into::into)
        })
        .await
    }

    /// Returns a server's replica of a shard. A server without one names the servers that have one.
    /// In production, it would forward the request, for example to an address in
    /// `Member::metadata`.
    fn find(&self, server: usize, shard: GroupId) -> Result<Node<Shard>, Error> {
        match self.host(server)?.node(shard) {
            Err(GroupError::Elsewhere { servers, .. }) => {
                let is_named =
                    |host: &Host| servers.iter().any(|member| member.id == host.raft().id());
                let mut named = self.running().into_iter().filter(is_named);
                let replica = named.find_map(|host| host.node(shard).ok());
                Ok(replica.ok_or("no server with the shard is running")?)
            }
            replica => Ok(replica?),
        }
    }

    pub(crate) fn host(&self, number: usize) -> Result<Host, Error> {
        Ok(self.hosts.borrow()[number].clone().ok_or("the server does not run")?)
    }

    pub(crate) fn running(&self) -> Vec<Host> {
        self.hosts.borrow().iter().flatten().cloned().collect()
    }

    /// Returns how many shards each running server leads.
    pub(crate) fn leaders(&self) -> Vec<usize> {
        let count = |host: &Host| {
            let id = Some(host.raft().id());
            host.groups().iter().filter(|group| group.leader == id).count()
        };
        self.running().iter().map(count).collect()
    }

    /// Returns whether all shards have a leader.
    pub(crate) fn lead_all(&self) -> bool {
        self.leaders().iter().sum::<usize>() == shards().count()
    }

    /// Returns whether each shard is led by the server that should lead it.
    pub(crate) fn lead_as_preferred(&self) -> bool {
        let leads_its_own = |host: &Host| {
            let id = Some(host.raft().id());
            host.groups().iter().all(|group| (group.leader == id) == (group.preferred_leader == id))
        };
        self.lead_all() && self.running().iter().all(leads_its_own)
    }

    /// Waits until a condition holds. The error contains `what` as its description.
    pub(crate) async fn wait_until(
        &self,
        what: &str,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), Error> {
        let start = Smol::new().now();
        while !holds(self) {
            if start.elapsed() > TIMEOUT {
                return Err(format!("timed out after {TIMEOUT:?} waiting until {what}").into());
            }
            smol::Timer::after(RETRY_INTERVAL).await;
        }
        Ok(())
    }
}

/// Repeats a call until it succeeds. Any call can time out, for example during an election.
pub(crate) async fn retry<T, E>(call: impl AsyncFn() -> Result<T, E>) -> Result<T, E> {
    let start = Smol::new().now();
    loop {
        let result = call().await;
        if result.is_ok() || start.elapsed() > TIMEOUT {
            return result;
        }
        smol::Timer::after(RETRY_INTERVAL).await;
    }
}

/// Opens a port that the system selects.
async fn listen() -> Result<Bound, BindError> {
    let runtime = Arc::new(Smol::new());
    Box::new(Tcp::listen("127.0.0.1:0")).bind(runtime.clone(), runtime).await
}

const COUNT: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
