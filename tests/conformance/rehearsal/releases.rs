//! New releases, with harmless and with harmful changes.

use async_trait::async_trait;
use bytes::Bytes;
use kontiki::runtime::{ByteReader, Smol};
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, LogId, Snapshot, StartError, State, StateMachine, typed};
use kontiki_conformance::{Rehearsal, RehearsalError};
use serde::{Deserialize, Serialize};

use super::{Server, Stock, propose};

/// Defines a release with these fields, commands and responses.
macro_rules! release {
    ($name:ident $fields:tt, $command:ty => $response:ty, $apply:expr) => {
        #[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
        struct $name $fields

        impl State for $name {
            type Command = $command;
            type Response = $response;

            fn apply(&mut self, _: LogId, command: $command) -> $response {
                let apply: fn(&mut Self, $command) -> $response = $apply;
                apply(self, command)
            }
        }
    };
}

type Items = std::collections::BTreeMap<String, i64>;
#[expect(clippy::disallowed_types, reason = "its order must not matter")]
type Unordered = std::collections::HashMap<String, i64>;

release!(Extended { #[serde(default)] orders: Vec<u64>, items: Unordered }, (String, i64) => i64,
    |stock, (item, add)| *stock.items.entry(item).and_modify(|n| *n += add).or_insert(add));

release!(NeverNegative { items: Items }, (String, i64) => i64, |stock, (item, change)| {
    let count = stock.items.entry(item).or_default();
    *count = (*count + change).max(0);
    *count
});

release!(ReturnsOldCount { items: Items }, (String, i64) => i64, |stock, (item, change)| {
    let count = stock.items.entry(item).or_default();
    std::mem::replace(count, *count + change)
});

release!(Unsigned { items: Items }, (String, u32) => i64, |stock, (item, change)| {
    let count = stock.items.entry(item).or_default();
    *count += i64::from(change);
    *count
});

release!(NoDefault { items: Items, orders: u64 }, (String, i64) => i64, |_, _| 0);

release!(Panicking { items: Items }, (String, i64) => i64, |_, _| panic!("no such item"));

/// Returns a recorded server whose tea is negative for a moment.
fn recorded() -> Server {
    let changes = [("tea", 5), ("milk", 1), ("tea", -7), ("tea", 4), ("a", 1), ("b", 2), ("c", 3)];
    let server = Server::with(&changes);
    server.record().unwrap();
    server
}

fn untyped<S: State + Default>(server: &Server) -> Rehearsal {
    Rehearsal::state_machine(Smol::new(), || typed::machine(S::default()).0, server.data())
}

#[test]
fn new_field_and_other_order_are_no_difference() {
    let server = recorded();
    for new in [server.rehearsal::<Extended>(), untyped::<Extended>(&server)] {
        let compared = server.compare(&new).unwrap();
        assert_eq!((compared.commands, compared.states), (7, 8));
    }
}

#[test]
fn changed_apply_is_found_at_its_command() {
    let server = recorded();
    for new in [server.rehearsal::<NeverNegative>(), untyped::<NeverNegative>(&server)] {
        let error = server.compare(&new).unwrap_err();
        assert!(matches!(error, RehearsalError::DifferentState { commands: 1, .. }), "{error}");
        let end =
            r#"`items.tea` has `0` instead of `-2`; it was equal before the command `["tea",-7]`"#;
        assert!(error.to_string().ends_with(end), "{error}");
    }
}

#[test]
fn large_state_is_compared_less_often() {
    let (server, long) = (Server::new(), "x".repeat(20_000));
    server.run(async |node| propose(node, &[(&long, 1), ("tea", -1), ("a", 1), ("b", 1)]).await);
    assert_eq!(server.record().unwrap().to_string(), "commands: 4, states: 3, groups: 1");
    let new = server.rehearsal::<NeverNegative>();
    let error = server.compare(&new).unwrap_err();
    assert!(matches!(error, RehearsalError::DifferentResponse { .. }), "{error}");
    let error = server.compare(&new.ignore_responses()).unwrap_err();
    assert!(matches!(error, RehearsalError::DifferentState { commands: 3, .. }), "{error}");
}

#[test]
fn changed_response_is_found_unless_ignored() {
    let server = recorded();
    for new in [server.rehearsal::<ReturnsOldCount>(), untyped::<ReturnsOldCount>(&server)] {
        let error = server.compare(&new).unwrap_err().to_string();
        assert!(error.contains(r#"`["tea",5]`, differs: `0` instead of `5`"#), "{error}");
        assert_eq!(server.compare(&new.ignore_responses()).unwrap().commands, 7);
    }
}

#[test]
fn undecodable_command_is_found() {
    let server = recorded();
    let error = server.compare(&server.rehearsal::<Unsigned>()).unwrap_err();
    let RehearsalError::Command { command, reason, .. } = &error else { panic!("{error}") };
    assert!(command == r#"["tea",-7]"# && reason.contains("cannot be decoded"), "{error}");
}

#[test]
fn undecodable_snapshot_is_found() {
    let server = recorded();
    let error = server.compare(&server.rehearsal::<NoDefault>()).unwrap_err();
    let RehearsalError::State { action: "restore", reason, .. } = &error else { panic!("{error}") };
    assert!(reason.contains("missing field `orders`"), "{error}");
}

#[test]
fn panic_is_found() {
    let server = recorded();
    let error = server.compare(&server.rehearsal::<Panicking>()).unwrap_err().to_string();
    assert!(error.ends_with(r#"`["tea",5]`: it panicked: no such item"#), "{error}");
}

#[test]
fn release_with_a_lower_version_does_not_start() {
    #[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
    struct Second(Stock);
    impl State for Second {
        type Command = (String, i64);
        type Response = i64;
        const VERSION: u32 = 2;
        fn needs(_: &Self::Command) -> u32 {
            2
        }
        fn apply(&mut self, at: LogId, command: Self::Command) -> i64 {
            self.0.apply(at, command)
        }
    }
    let server = Server::new();
    server.run::<Second, _>(async |node| node.propose(&("tea".to_owned(), 1)).await.unwrap());
    let error = server.record().unwrap_err();
    assert!(matches!(error, RehearsalError::Start(StartError::UnsupportedVersion(_))), "{error}");
    smol::block_on(server.rehearsal::<Second>().record(server.recording())).unwrap();
    let new = untyped::<Stock>(&server).application_version(2);
    assert_eq!(server.compare(&new).unwrap().commands, 1);
}

#[test]
fn database_with_a_state_is_not_replaced() {
    struct Database;
    #[async_trait]
    impl StateMachine for Database {
        async fn applied(&mut self) -> Result<LogId, BoxError> {
            Ok(LogId { term: 2, index: 9 })
        }
        async fn apply(&mut self, _: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
            Err("the database was changed".into())
        }
        async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
            Err("the database was read".into())
        }
        async fn restore(&mut self, _: &SnapshotMeta, _: ByteReader) -> Result<(), BoxError> {
            Err("the database was replaced".into())
        }

        async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
            Ok(false)
        }
    }
    let server = recorded();
    let new = Rehearsal::state_machine(Smol::new(), || Box::new(Database), server.data());
    let error = server.compare(&new).unwrap_err();
    assert!(matches!(error, RehearsalError::NotEmpty { .. }), "{error}");
}
