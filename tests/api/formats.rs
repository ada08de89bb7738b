//! States that write MessagePack, also after they have written JSON.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use kontiki::runtime::{FileOp, Files as _, OpenMode};
use kontiki::{Bytes, Format, LogId, LogTime, Node, ProposeError, State};
use serde::{Deserialize, Serialize};

use crate::machines::{LIMIT, SECOND, run, start};

/// Two releases of a program. The newer one has added a line.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Values<const IS_BINARY: bool>(BTreeMap<String, Bytes>);

impl<const IS_BINARY: bool> State for Values<IS_BINARY> {
    const FORMAT: Format = if IS_BINARY { Format::MessagePack } else { Format::Json };
    type Command = (String, Bytes);
    type Response = Option<Bytes>;

    fn apply(&mut self, _: LogId, (key, value): (String, Bytes)) -> Option<Bytes> {
        self.0.insert(key, value)
    }
}

async fn put<const IS_BINARY: bool>(
    node: &Node<Values<IS_BINARY>>,
    bytes: usize,
) -> Result<Option<usize>, ProposeError> {
    let old = node.propose(&("key".to_owned(), vec![200; bytes].into())).await?;
    Ok(old.map(|old| old.len()))
}

#[test]
fn first_command_of_a_cluster_may_be_large() {
    run(|machines| async move {
        let nodes = machines.three::<Values<true>>().await;
        assert_eq!(put(&nodes[0], 1_000_000).await, Ok(None));
        assert_eq!(put(&nodes[1], 1).await, Ok(Some(1_000_000)));
        let too_large = put(&nodes[0], 5_000_000).await;
        assert!(matches!(too_large, Err(ProposeError::TooLarge { .. })), "{too_large:?}");
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn format_changes_while_the_cluster_runs() {
    run(|machines| async move {
        let compare = |config: &mut kontiki::Config| config.compare_states_every = SECOND;
        let json = |n| start(machines.member(n, Values::<false>::default()).configure(compare));
        let old = join_all((1..=3).map(json)).await;
        assert_eq!(put(&old[0], 100_000).await, Ok(None));
        assert!(old[0].raft().snapshot().await.unwrap().size_bytes > 400_000);

        machines.sim.kill(1);
        let new = start(machines.member(1, Values::<true>::default()).configure(compare)).await;
        assert_eq!(put(&new, 300_000).await, Ok(Some(100_000)));
        assert_eq!(old[1].read(|values| values.0["key"].len()).await, Ok(300_000));
        machines.pause(10 * SECOND).await;
        assert!(new.status().counters.state_comparisons > 0);
        assert_eq!(new.status().stop_reason, None, "its snapshots differ, but its state does not");
        assert!(new.raft().snapshot().await.unwrap().size_bytes < 500_000);

        // The release without the line reads the snapshot.
        machines.sim.kill(1);
        assert_eq!(put(&json(1).await, 1).await, Ok(Some(300_000)));
    });
}

#[test]
fn json_is_written_while_a_server_reads_nothing_else() {
    run(|machines| async move {
        let builder = |n, version| {
            let builder = machines.member(n, Values::<true>::default());
            start(builder.configure(|config| config.kontiki_version = version))
        };
        let nodes = join_all([builder(1, 3), builder(2, 3), builder(3, 2)]).await;
        machines.pause(SECOND).await;
        assert_eq!(put(&nodes[0], 100_000).await, Ok(None));
        assert!(nodes[0].status().log_bytes > 400_000);
        assert!(nodes[0].raft().snapshot().await.unwrap().size_bytes > 400_000);
        let response = nodes[0].raft().propose(r#"["key",[1]]"#).await.unwrap().response;
        assert!(response.starts_with(b"[200,"));
        let large = put(&nodes[0], 300_000).await;
        assert!(matches!(large, Err(ProposeError::NotYet { .. })), "{large:?}");

        machines.sim.kill(3);
        let upgraded = builder(3, 3).await;
        let is_active = |status: &kontiki::Status| status.membership.version().kontiki == 3;
        upgraded.raft().wait_until(LIMIT, is_active).await.unwrap();
        assert_eq!(put(&nodes[0], 300_000).await, Ok(Some(1)));
    });
}

/// The state in `tests/tools/released/data/version-3`.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Expiring(BTreeMap<String, (Bytes, LogTime)>);

impl State for Expiring {
    const FORMAT: Format = Format::MessagePack;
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
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tools/released/data/version-3");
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
        let node = machines.single(Expiring::default()).await;
        let keys = || node.read(|state| Vec::from_iter(state.0.keys().cloned()).join(", "));
        assert_eq!(keys().await.unwrap(), "in the log, in the snapshot");
        assert_eq!(node.read(|state| state.0["in the log"].0.clone()).await.unwrap(), b"\xff"[..]);
        // Half of the first lifetime has passed.
        machines.pause(6 * SECOND).await;
        assert_eq!(keys().await.unwrap(), "in the log");
    });
}
