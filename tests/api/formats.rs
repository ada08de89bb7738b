//! The format of typed values, before and after data version 10 is active.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use kontiki::runtime::{FileOp, Files as _, OpenMode};
use kontiki::{Bytes, Change, LogId, LogTime, Node, ProposeError, State, Status};
use serde::{Deserialize, Serialize};

use crate::machines::{LIMIT, Machines, SECOND, run, start};

/// A value that each command replaces.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
enum Value {
    #[default]
    Empty,
    Grid(BTreeMap<(u8, u8), u8>),
    Image(Vec<u8>),
    Patch(Option<Option<u8>>),
    Text(String),
}

impl State for Value {
    type Command = Self;
    type Response = Self;

    fn apply(&mut self, _: LogId, new: Self) -> Self {
        std::mem::replace(self, new)
    }
}

const CLEAR: Value = Value::Patch(Some(None));

/// Starts server `n` of three with a release that supports this data version.
async fn release(machines: &Machines, n: u64, version: u32) -> Node<Value> {
    let builder = machines.member(n, Value::Empty);
    start(builder.configure(|config| config.kontiki_version = version)).await
}

/// Returns the current value, as the server encodes it in a response.
async fn encoded(node: &Node<Value>) -> Bytes {
    node.raft().propose(r#""Empty""#).await.unwrap().response
}

#[cfg(feature = "slow-tests")]
#[test]
fn first_commands_of_a_cluster_keep_their_values() {
    run(|machines| async move {
        let starts = (1..=3).map(|n| machines.member(n, CLEAR).start());
        let nodes: Vec<_> = join_all(starts).await.into_iter().map(Result::unwrap).collect();

        let image = Value::Image(vec![200; 1_000_000]);
        assert_eq!(nodes[0].propose(&image).await, Ok(CLEAR));
        assert!(nodes[1].propose(&CLEAR).await == Ok(image));
        let too_large = nodes[0].propose(&Value::Image(vec![1; 5_000_000])).await;
        assert!(matches!(too_large, Err(ProposeError::TooLarge { .. })), "{too_large:?}");

        nodes[2].read(|_| ()).await.unwrap();
        nodes[2].raft().snapshot().await.unwrap();
        machines.sim.kill(3);
        assert_eq!(release(&machines, 3, 10).await.read(Value::clone).await, Ok(CLEAR));
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn older_formats_are_written_while_a_server_reads_nothing_else() {
    run(|machines| async move {
        let nodes =
            join_all([(1, 10), (2, 10), (3, 5)].map(|(n, v)| release(&machines, n, v))).await;
        let node = &nodes[0];

        node.propose(&Value::Text("tea".into())).await.unwrap();
        assert_eq!(encoded(node).await, r#"{"Text":"tea"}"#);
        for only_message_pack in
            [Value::Grid([((1, 2), 3)].into()), Value::Image(vec![200; 300_000])]
        {
            node.propose(&only_message_pack).await.unwrap();
            node.raft().snapshot().await.unwrap();
        }
        node.propose(&Value::Grid([((1, 2), 3)].into())).await.unwrap();
        assert!(encoded(node).await.starts_with(b"\xc1\x01"));
        let refused = node.propose(&CLEAR).await;
        assert!(matches!(refused, Err(ProposeError::NotYet { .. })), "{refused:?}");

        // A pin keeps the rollback possible after the last upgrade.
        node.raft().change_membership(Change::HoldVersion(true)).await.unwrap();
        machines.sim.kill(3);
        let _upgraded = release(&machines, 3, 10).await;
        let refused = node.propose(&CLEAR).await;
        assert!(matches!(refused, Err(ProposeError::NotYet { .. })), "{refused:?}");

        node.raft().change_membership(Change::HoldVersion(false)).await.unwrap();
        let is_active = |status: &Status| status.membership.version().kontiki == 10;
        node.raft().wait_until(LIMIT, is_active).await.unwrap();
        node.propose(&CLEAR).await.unwrap();
        assert!(encoded(node).await.starts_with(b"\xc1\x02"));
    });
}

/// The state in `tests/tools/released/data/version-3`.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Expiring(BTreeMap<String, (Bytes, LogTime)>);

impl State for Expiring {
    type Command = (String, Bytes, Duration);
    type Response = ();

    fn apply(&mut self, _: LogId, (key, value, lifetime): Self::Command) {
        self.0.insert(key, (value, LogTime::now() + lifetime));
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.0.values().map(|(_, until)| *until).min()
    }

    fn expire(&mut self, _: LogId, now: LogTime) {
        self.0.retain(|_, (_, until)| *until > now);
    }
}

#[test]
fn stored_data_of_version_3_opens_with_its_time() {
    run(|machines| async move {
        install_data(&machines, "version-3").await;
        let node = machines.single(Expiring::default()).await;
        let keys = || node.read(|state| Vec::from_iter(state.0.keys().cloned()).join(", "));
        assert_eq!(keys().await.unwrap(), "in the log, in the snapshot");
        assert_eq!(node.read(|state| state.0["in the log"].0.clone()).await.unwrap(), b"\xff"[..]);
        // Half of the first lifetime has passed.
        machines.pause(6 * SECOND).await;
        assert_eq!(keys().await.unwrap(), "in the log");
    });
}

/// The state in `tests/tools/released/data/version-10`.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Values {
    all: Vec<Value>,
}

impl State for Values {
    type Command = Value;
    type Response = ();

    fn apply(&mut self, _: LogId, value: Value) {
        self.all.push(value);
    }
}

#[test]
fn stored_data_of_version_10_opens() {
    run(|machines| async move {
        install_data(&machines, "version-10").await;
        let node = machines.single(Values::default()).await;

        let grid = Value::Grid([((1, 2), 3)].into());
        let each = [grid, Value::Image(vec![200]), CLEAR, Value::Text("tea".into())];
        let in_snapshot_and_log = [each.clone(), each].concat();
        assert_eq!(node.read(|state| state.all.clone()).await, Ok(in_snapshot_and_log));
    });
}

/// Copies a released data directory to server 1.
async fn install_data(machines: &Machines, name: &str) {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/released/data").join(name);
    for store in ["log", "snapshots"] {
        let files = machines.sim.process(1).files(&format!("data/{store}"));
        for entry in std::fs::read_dir(data.join(store)).unwrap().map(Result::unwrap) {
            let name = entry.file_name().into_string().unwrap();
            let file = files.open(&name, OpenMode::Create).await.unwrap();
            let parts = vec![std::fs::read(entry.path()).unwrap().into()];
            files.run(vec![FileOp::Write { file, at: 0, parts }]).await.unwrap();
            files.close(file);
        }
    }
}
