//! A state in a key-value store: existing data, events, snapshots and skipped positions.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::{Arc, Mutex, MutexGuard};

use kontiki::blocking::{self, BlockingStateMachine, WriteSnapshot, read_pairs, write_pairs};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore, SnapshotMeta, SnapshotStore as _};
use kontiki::{
    BoxResult, Builder, Bytes, Command, LogId, NodeId, Publisher, Raft, SubscriptionError,
};

mod existing_data;
mod skip_ahead;

use crate::harness::address;
use crate::machines::{LIMIT, Machines, run};

/// Maps each command to its position.
#[derive(Clone, Debug, Default, PartialEq)]
struct Content {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    position: LogId,
    owner: Option<NodeId>,
}

/// Everything that a server keeps through a restart.
#[derive(Clone, Default)]
struct Server {
    content: Arc<Mutex<Content>>,
    log: MemoryLogStore,
    snapshots: MemorySnapshotStore,
    events: Publisher<Bytes>,
}

impl Server {
    fn content(&self) -> MutexGuard<'_, Content> {
        self.content.lock().unwrap()
    }

    fn rows(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.content().rows.clone()
    }

    fn builder(&self, machines: &Machines, n: u64) -> Builder<Raft> {
        Raft::builder(machines.sim.process(n), self.events.wrap(blocking::machine(self.clone())))
            .transport(machines.transport(n))
            .log_store(Box::new(self.log.clone()))
            .snapshot_store(Arc::new(self.snapshots.clone()))
    }

    /// Returns the builder of server `n` of two.
    fn member(&self, machines: &Machines, n: u64) -> Builder<Raft> {
        self.builder(machines, n).cluster([1, 2].map(address))
    }

    async fn single(&self, machines: &Machines) -> Raft {
        ready(self.builder(machines, 1).single_server()).await
    }
}

impl BlockingStateMachine for Server {
    fn applied(&mut self) -> BoxResult<LogId> {
        Ok(self.content().position)
    }

    fn sync(&mut self) -> BoxResult<LogId> {
        self.applied()
    }

    fn claim(&mut self, owner: NodeId) -> BoxResult<NodeId> {
        Ok(*self.content().owner.get_or_insert(owner))
    }

    fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(!self.rows().is_empty())
    }

    fn has_repeatable_snapshots(&self) -> bool {
        true
    }

    fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        for Command { log_id, data } in &commands {
            self.events.publish(*log_id, data.clone());
            if data == "fail" {
                return Err("planted".into());
            }
            self.content().rows.insert(data.to_vec(), log_id.to_string().into());
            self.content().position = *log_id;
        }
        Ok(vec![Bytes::new(); commands.len()])
    }

    fn snapshot(&mut self) -> BoxResult<WriteSnapshot> {
        let rows = self.rows();
        Ok(write_pairs(move |write| rows.iter().try_for_each(|(key, value)| write(key, value))))
    }

    fn restore(&mut self, meta: &SnapshotMeta, snapshot: &mut dyn Read) -> BoxResult<()> {
        let mut new = Content { position: meta.log_id, ..Content::default() };
        read_pairs(snapshot, |key, value| {
            new.rows.insert(key.to_vec(), value.to_vec());
            Ok(())
        })?;
        *self.content() = new;
        Ok(())
    }
}

async fn ready(builder: Builder<Raft>) -> Raft {
    let raft = builder.start().await.unwrap();
    raft.ready(LIMIT).await.unwrap();
    raft
}

async fn back_up(raft: &Raft) -> kontiki::runtime::ByteReader {
    let mut backup = Vec::new();
    raft.backup(&mut backup).await.unwrap();
    Box::pin(futures::io::Cursor::new(backup))
}

#[test]
fn repeatable_snapshots_are_sent_without_a_file() {
    run(|machines| async move {
        let (one, two) = (Server::default(), Server::default());
        let first = one.single(&machines).await;
        first.propose(vec![7; 200_000]).await.unwrap();
        back_up(&first).await;
        let _second = ready(two.member(&machines, 2)).await;
        assert_eq!(two.rows(), one.rows());
        assert!(one.snapshots.list().await.unwrap().iter().all(|file| file.size_bytes < 1_000));
    });
}

#[test]
fn subscriber_resumes_on_another_server_or_learns_of_a_gap() {
    run(|machines| async move {
        let (one, two) = (Server::default(), Server::default());
        let first = one.single(&machines).await;
        let second = ready(two.member(&machines, 2)).await;
        let results = first.propose_many(["a", "b"]).await;
        let [a, b] = [0, 1].map(|n| results[n].as_ref().unwrap().position());
        let next = async |server: &Server, raft: &Raft, after| {
            let next = server.events.subscribe(raft, after).next().await.unwrap();
            next.map(|published| (published.position, published.events))
        };
        assert_eq!(next(&one, &first, 0).await, Ok((a, vec!["a".into()])));
        assert_eq!(next(&two, &second, a).await, Ok((b, vec!["b".into()])));

        second.shutdown().await.unwrap();
        let second = ready(two.member(&machines, 2)).await;
        assert_eq!(
            next(&two, &second, a).await,
            Err(SubscriptionError::MissingEvents { after: a })
        );
        let restored = first.restore(back_up(&first).await).await.unwrap();
        assert_eq!(
            next(&two, &second, b).await,
            Err(SubscriptionError::MissingEvents { after: b })
        );
        first.propose("fail").await.unwrap_err();
        let failed = next(&one, &first, restored.index).await;
        assert!(matches!(failed, Err(SubscriptionError::Stopped(_))), "{failed:?}");
    });
}
