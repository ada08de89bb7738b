//! Disks that are full, corrupt, outdated or missing.

use std::time::Duration;

use futures::future::join_all;
use kontiki::host::{Host, HostBuilder, Kind};
use kontiki::runtime::{FileOp, Files as _, OpenMode};
use kontiki::storage::FileStoreConfig;
use kontiki::{Builder, Chain, Config, EventKind, GroupId, LogId, Node, ProposeError, Raft, State};

use crate::harness::address;
use crate::machines::{LIMIT, Machines, SECOND, start};

mod corruption;
#[cfg(feature = "slow-tests")]
mod data_loss;
#[cfg(feature = "slow-tests")]
mod descriptors;
#[cfg(feature = "slow-tests")]
mod full;
mod guards;
#[cfg(feature = "slow-tests")]
mod promises;
mod restores;
#[cfg(feature = "slow-tests")]
mod schedule;
#[cfg(feature = "slow-tests")]
mod ways_out;

/// Keeps the commands that begin with `+`. A number sets the length of the padding.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Notes {
    pub(crate) text: String,
    padding: String,
}

impl State for Notes {
    type Command = String;
    type Response = ();

    fn apply(&mut self, _: LogId, command: String) {
        if command.starts_with('+') {
            self.text += &command;
        } else if let Ok(len) = command.parse() {
            self.padding = "p".repeat(len);
        }
    }
}

type Server = Node<Notes>;

pub(crate) const STORE: FileStoreConfig = FileStoreConfig { segment_bytes: 64 << 10 };

impl Machines {
    /// Ends the process on machine `n`, and returns the builder for the next one.
    fn notes(&self, n: u64) -> Builder<Server> {
        self.sim.exit(n);
        self.builder(n, Notes::default()).store_config(STORE)
    }

    pub(crate) fn notes_of_three(&self, n: u64) -> Builder<Server> {
        self.notes(n).cluster((1..=3).map(address))
    }

    /// Starts three servers, of which the first one leads.
    async fn three_notes(&self, configure: fn(&mut Config)) -> [Server; 3] {
        let nodes = join_all((1..=3).map(|n| start(self.notes_of_three(n).configure(configure))));
        let nodes = nodes.await;
        nodes[0].raft().transfer_leadership(nodes[0].raft().id()).await.unwrap();
        self.pause(5 * SECOND).await;
        nodes.try_into().unwrap()
    }

    pub(crate) fn notes_host(&self, n: u64) -> HostBuilder {
        self.host_without_list(n).cluster((1..=3).map(address))
    }

    fn lone_host(&self) -> HostBuilder {
        self.host_without_list(1).single_server()
    }

    fn host_without_list(&self, n: u64) -> HostBuilder {
        self.sim.exit(n);
        self.host_builder(n).store_config(STORE).kind(Kind::new("notes", |_| Notes::default()))
    }

    /// Starts three hosts with the groups 1 and 2.
    async fn three_hosts(&self, configure: fn(&mut Config)) -> Vec<Host> {
        let hosts = join_all((1..=3).map(|n| self.notes_host(n).configure(configure).start()));
        let hosts: Vec<Host> = hosts.await.into_iter().map(Result::unwrap).collect();
        hosts[0].ready(LIMIT).await.unwrap();
        for id in hosts[0].groups().len() as u64 + 1..=2 {
            hosts[0].create(GroupId(id), "notes").await.unwrap();
        }
        self.pause(20 * SECOND).await;
        hosts
    }

    /// Flips one bit of `text` in the last file of a store that contains it.
    pub(crate) async fn flip(&self, n: u64, store: &str, text: &str) {
        let folder = format!("data/{store}");
        let find = |(name, bytes): (String, Vec<u8>)| {
            Some((name, bytes.windows(text.len()).position(|part| part == text.as_bytes())?))
        };
        let (name, at) =
            self.read_files(n, &folder).await.into_iter().rev().find_map(find).unwrap();
        let files = self.sim.process(n).files(&folder);
        let file = files.open(&name, OpenMode::Write).await.unwrap();
        let parts = vec![vec![text.as_bytes()[0] ^ 1].into()];
        let write = FileOp::Write { file, at: at as u64, parts };
        files.run(vec![write, FileOp::SyncData { file }]).await.unwrap();
    }

    /// Proposes commands of 2 kB that do not change the state, 100 kB in each second.
    async fn load(&self, node: &Server, commands: usize) -> Result<(), ProposeError> {
        for _ in 0..commands {
            node.propose(&"x".repeat(2_000)).await?;
            self.pause(Duration::from_millis(20)).await;
        }
        Ok(())
    }
}

fn group(host: &Host, id: u64) -> Server {
    host.node(GroupId(id)).unwrap()
}

async fn write(node: &Server, command: &str) {
    node.propose(&command.to_owned()).await.unwrap();
}

async fn read(node: &Server) -> String {
    node.read(|notes| notes.text.clone()).await.unwrap()
}

/// Returns why a server does not start.
async fn refusal(builder: Builder<Server>) -> String {
    Chain(&builder.start().await.unwrap_err()).to_string()
}

fn events(raft: &Raft) -> Vec<EventKind> {
    let mut events = raft.events();
    std::iter::from_fn(|| events.try_next()).map(|event| event.kind).collect()
}
