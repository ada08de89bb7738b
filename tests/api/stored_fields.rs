//! Releases that would ignore stored fields, and data that a state derives from them.

use std::collections::{BTreeMap, BTreeSet};

use futures::io::Cursor;
use kontiki::backup::RestoreError;
use kontiki::{Chain, Change, Config, EventKind, Health, LogId, Node, State, Status};
use serde::{Deserialize, Serialize};

use crate::machines::{LIMIT, Machines, SECOND, run, start};

/// The first release of an application.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Old {
    users: BTreeMap<u8, String>,
    /// Derived from `users`.
    #[serde(skip)]
    names: BTreeSet<String>,
}

#[derive(Deserialize, Serialize)]
struct OldCommand {
    name: String,
}

impl State for Old {
    type Command = OldCommand;
    /// Whether the name was free.
    type Response = bool;

    fn apply(&mut self, _: LogId, OldCommand { name }: OldCommand) -> bool {
        let is_free = self.names.insert(name.clone());
        if is_free {
            self.users.insert(self.users.len() as u8, name);
        }
        is_free
    }

    fn restored(&mut self) {
        self.names = self.users.values().cloned().collect();
    }
}

/// A release with a further field in the state and in the command.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Extended<const VERSION: u32> {
    users: BTreeMap<u8, String>,
    #[serde(default)]
    credits: u32,
}

#[derive(Deserialize, Serialize)]
struct ExtendedCommand {
    name: String,
    #[serde(default)]
    credit: u32,
}

impl<const VERSION: u32> State for Extended<VERSION> {
    const VERSION: u32 = VERSION;
    type Command = ExtendedCommand;
    type Response = ();

    fn needs(command: &ExtendedCommand) -> u32 {
        if command.credit > 0 { VERSION } else { 1 }
    }

    fn apply(&mut self, _: LogId, ExtendedCommand { name, credit }: ExtendedCommand) {
        self.users.insert(self.users.len() as u8, name);
        self.credits += credit;
    }
}

/// Like the first release, but it drops the further fields on purpose.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Dropping(Old);

impl State for Dropping {
    const DROPPED_FIELDS: &[&str] = &["credit", "credits"];
    type Command = OldCommand;
    type Response = bool;

    fn apply(&mut self, at: LogId, command: OldCommand) -> bool {
        self.0.apply(at, command)
    }
}

fn old(name: &str) -> OldCommand {
    OldCommand { name: name.into() }
}

fn extended(name: &str, credit: u32) -> ExtendedCommand {
    ExtendedCommand { name: name.into(), credit }
}

/// Starts the first release on the data of server 1, and returns why it does not serve.
async fn refusal_of_old_release(machines: &Machines) -> String {
    match machines.builder(1, Old::default()).single_server().start().await {
        Ok(node) => {
            assert!(node.read(|_| ()).await.is_err(), "the server has served");
            Chain(&node.stopped().await).to_string()
        }
        Err(error) => Chain(&error).to_string(),
    }
}

#[test]
fn derived_data_is_rebuilt_for_the_initial_state_and_after_a_restart() {
    run(|machines| async move {
        let initial = Old { users: [(0, "ann".into())].into(), names: BTreeSet::new() };
        let node = machines.single(initial).await;
        assert_eq!(node.propose(&old("ann")).await, Ok(false));
        assert_eq!(node.propose(&old("bo")).await, Ok(true));
        node.raft().snapshot().await.unwrap();
        node.shutdown().await.unwrap();

        assert_eq!(machines.single(Old::default()).await.propose(&old("bo")).await, Ok(false));
    });
}

#[test]
fn release_that_would_ignore_a_field_of_its_log_or_snapshot_does_not_serve() {
    run(|machines| async move {
        machines.single(Old::default()).await.shutdown().await.unwrap();
        let node = machines.single(Extended::<1>::default()).await;
        node.propose(&extended("ann", 5)).await.unwrap();
        node.shutdown().await.unwrap();
        let refusal = refusal_of_old_release(&machines).await;
        assert!(refusal.contains("field `credit`;") && !refusal.contains("--skip"), "{refusal}");

        let node = machines.single(Extended::<1>::default()).await;
        assert_eq!(node.read(|state| state.credits).await, Ok(5));
        node.raft().snapshot().await.unwrap();
        node.shutdown().await.unwrap();
        let refusal = refusal_of_old_release(&machines).await;
        assert!(refusal.contains("field `credits`;"), "{refusal}");

        let node = machines.single(Dropping::default()).await;
        assert_eq!(node.read(|state| state.0.users.len()).await, Ok(1));
    });
}

#[test]
fn backup_with_an_ignored_field_is_refused() {
    run(|machines| async move {
        let source = machines.single(Extended::<1>::default()).await;
        source.propose(&extended("ann", 5)).await.unwrap();
        let mut backup = Vec::new();
        source.raft().backup(&mut backup).await.unwrap();

        let node = start(machines.builder(2, Old::default()).single_server()).await;
        let error = node.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap_err();
        let RestoreError::Rejected { reason, .. } = &error else { panic!("{error}") };
        assert!(reason.contains("field `credits`"), "{reason}");
        assert_eq!(node.propose(&old("ann")).await, Ok(true));
    });
}

#[test]
fn serving_server_reports_an_ignored_field_and_keeps_its_snapshot() {
    run(|machines| async move {
        let nodes = machines.three::<Old>().await;
        let mut events = nodes[0].raft().events();
        machines.sim.kill(3);
        let forgetful = start(machines.member(3, Extended::<1>::default())).await;
        forgetful.propose(&extended("ann", 5)).await.unwrap();

        let node: &Node<Old> = &nodes[0];
        assert_eq!(node.propose(&old("bo")).await, Ok(true));
        machines.pause(SECOND).await;
        let status = node.status();
        assert_eq!(status.health(), Health::Ready);
        assert!(status.snapshot_error.unwrap().contains("field `credit`"));
        let is_reported = |kind: &EventKind| matches!(kind, EventKind::StateNotSaved { .. });
        assert!(std::iter::from_fn(|| events.try_next()).any(|event| is_reported(&event.kind)));
        node.raft().snapshot().await.unwrap_err();
        assert_eq!(node.status().snapshot, status.snapshot);

        // The log still has the field for a release that knows it.
        machines.sim.kill(1);
        let upgraded = start(machines.member(1, Extended::<1>::default())).await;
        assert_eq!(upgraded.read(|state| state.credits).await, Ok(5));
    });
}

#[test]
fn fields_of_a_newer_release_are_ignored_during_its_rollout_and_rollback() {
    // Before data version 10, the values are JSON.
    for data_version in [5, 10] {
        run(move |machines| async move {
            let configure = |config: &mut Config| config.kontiki_version = data_version;
            let start_old = |n| start(machines.member(n, Old::default()).configure(configure));
            let nodes = futures::future::join_all((1..=3).map(start_old)).await;
            nodes[0].raft().change_membership(Change::HoldVersion(true)).await.unwrap();

            machines.sim.kill(3);
            let new =
                start(machines.member(3, Extended::<2>::default()).configure(configure)).await;
            new.propose(&extended("in the snapshot", 0)).await.unwrap();
            new.raft().snapshot().await.unwrap();
            new.propose(&extended("in the log", 0)).await.unwrap();

            machines.sim.kill(3);
            let rolled_back = start_old(3).await;
            for node in [&nodes[0], &rolled_back] {
                assert_eq!(node.read(|state| state.users.len()).await, Ok(2));
                node.raft().snapshot().await.unwrap();
                let is_healthy = |status: &Status| status.snapshot_error.is_none();
                node.raft().wait_until(LIMIT, is_healthy).await.unwrap();
            }
        });
    }
}
