//! Commands and responses keep their values, or the caller gets an error.

use std::collections::BTreeMap;

use kontiki::transport::Bound;
use kontiki::{Bytes, Change, CommandId, Outcome, ProposeError};
use kontiki_sqlite::{Command, Error, Options, Sqlite, Transaction};
use serde::{Deserialize, Serialize};

use crate::servers::{LIMIT, Servers, address};
use crate::{number, run};

/// A command that adds a row, and responds with itself, unless its description says otherwise.
#[derive(Clone, Debug, Deserialize, Serialize)]
enum Value {
    Bytes(Bytes),
    Float(Option<f64>),
    Large(u128),
    Map(BTreeMap<(u8, bool), u8>),
    Nested(Option<Option<u8>>),
    /// Responds with NaN.
    ToNan,
    /// Responds with `Some(None)` if it adds the first row, and otherwise with `None`.
    ToNested,
    /// Responds with `Undecodable`.
    ToUndecodable,
    #[serde(skip_deserializing)]
    Undecodable,
    Unit(Option<()>),
}

impl Command for Value {
    type Response = Self;

    fn apply(self, db: &Transaction<'_>) -> Result<Self, Error> {
        db.execute_batch("CREATE TABLE IF NOT EXISTS t (n); INSERT INTO t VALUES (1)")?;
        Ok(match self {
            Self::ToNan => Self::Float(Some(f64::NAN)),
            Self::ToNested => Self::Nested((db.last_insert_rowid() == 1).then_some(None)),
            Self::ToUndecodable => Self::Undecodable,
            value => value,
        })
    }
}

fn values_that_json_cannot_represent() -> [Value; 5] {
    [
        Value::Float(Some(f64::NAN)),
        Value::Float(Some(f64::NEG_INFINITY)),
        Value::Map([((1, true), 2)].into()),
        Value::Nested(Some(None)),
        Value::Unit(Some(())),
    ]
}

/// Starts a single server that supports this data version. It has no migration, for which its first
/// command would wait.
async fn start(servers: &Servers, version: u32) -> Sqlite<Value> {
    let builder = Sqlite::builder(servers.runtime.clone(), Options::new(servers.path(0))).unwrap();
    let builder = builder
        .data_dir(servers.file("0"))
        .transport(Bound::new(servers.network.endpoint(address(0)), address(0)))
        .configure(|config| {
            config.request_timeout = LIMIT;
            config.kontiki_version = version;
        });
    builder.single_server().start().await.unwrap()
}

async fn stop(server: Sqlite<Value>) {
    server.raft().clone().shutdown().await.unwrap();
}

/// Compares the texts, because NaN is not equal to itself.
async fn assert_response(server: &Sqlite<Value>, command: &Value, expected: &Value) {
    let response = server.propose(command).await.unwrap();
    assert_eq!(format!("{response:?}"), format!("{expected:?}"));
}

/// Proposes a command in JSON, and returns the bytes of its response.
async fn response_bytes(server: &Sqlite<Value>, json: &'static str) -> Bytes {
    kontiki_sqlite::response(server.raft().propose(json).await.unwrap().response).unwrap()
}

fn rows(server: &Sqlite<Value>) -> u64 {
    number(server.database(), "SELECT count(*) FROM t")
}

#[test]
fn first_command_of_a_cluster_keeps_its_value() {
    run(async |runtime| {
        // As JSON, these bytes would exceed `max_command_bytes`.
        let others = [Value::Bytes(vec![255; 300_000].into()), Value::Large(u128::MAX)];
        for value in values_that_json_cannot_represent().iter().chain(&others) {
            let servers = Servers::new(runtime, 1);
            let server = start(&servers, 11).await;
            for _ in 0..2 {
                assert_response(&server, value, value).await;
            }
            stop(server).await;
        }
    });
}

#[test]
fn response_keeps_its_value_in_version_11() {
    run(async |runtime| {
        let servers = Servers::new(runtime, 1);
        let server = start(&servers, 11).await;
        let id = CommandId { session: server.raft().register_session().await.unwrap(), number: 1 };
        for _ in 0..2 {
            let response = server.propose_once(id, &Value::ToNested).await;
            assert!(matches!(response, Ok(Value::Nested(Some(None)))), "{response:?}");
        }

        assert_response(&server, &Value::ToNan, &Value::Float(Some(f64::NAN))).await;
        assert_eq!(response_bytes(&server, r#""ToNan""#).await[0], 0xc1);
        stop(server).await;
    });
}

#[test]
fn each_error_says_whether_the_command_was_applied() {
    run(async |runtime| {
        for version in [9, 11] {
            let servers = Servers::new(runtime, 1);
            let server = start(&servers, version).await;

            let error = server.propose(&Value::ToUndecodable).await.unwrap_err();
            assert_eq!(error.outcome(), Outcome::Applied, "{error:?}");
            let error = server.propose(&Value::Undecodable).await.unwrap_err();
            assert!(matches!(error, Error::Encoding(_)), "{error:?}");
            let error = server.propose(&Value::Bytes(vec![0; 2 << 20].into())).await.unwrap_err();
            assert!(matches!(error, Error::Propose(ProposeError::TooLarge { .. })), "{error:?}");

            assert_eq!(rows(&server), 1);
            stop(server).await;
        }
    });
}

#[test]
fn upgraded_server_keeps_the_rules_of_json_while_version_9_is_pinned() {
    run(async |runtime| {
        let servers = Servers::new(runtime, 1);
        let server = start(&servers, 9).await;
        assert_response(&server, &Value::Large(1), &Value::Large(1)).await;
        server.raft().change_membership(Change::HoldVersion(true)).await.unwrap();
        stop(server).await;

        let server = start(&servers, 11).await;
        let members = || server.raft().status().membership;
        servers.until(async || members().members().all(|it| it.version.kontiki == 11)).await;
        for value in values_that_json_cannot_represent() {
            let error = server.propose(&value).await.unwrap_err();
            assert!(matches!(error, Error::Propose(ProposeError::NotYet { .. })), "{error:?}");
        }
        let error = server.propose(&Value::ToNan).await.unwrap_err();
        assert!(matches!(error, Error::Rejected(_)), "{error:?}");
        assert_eq!(rows(&server), 1);

        server.raft().change_membership(Change::HoldVersion(false)).await.unwrap();
        for value in values_that_json_cannot_represent() {
            assert_response(&server, &value, &value).await;
        }
        stop(server).await;
    });
}

#[test]
fn caller_gets_no_changed_response_in_version_9() {
    run(async |runtime| {
        let servers = Servers::new(runtime, 1);
        let server = start(&servers, 9).await;
        let id = CommandId { session: server.raft().register_session().await.unwrap(), number: 1 };

        let first = server.propose_once(id, &Value::ToNested).await;
        assert!(matches!(first, Ok(Value::Nested(Some(None)))), "{first:?}");
        let retry = server.propose_once(id, &Value::ToNested).await;
        assert!(matches!(retry, Err(Error::Propose(ProposeError::Response { .. }))), "{retry:?}");
        // The same command and the same JSON now stand for another value.
        assert_response(&server, &Value::ToNested, &Value::Nested(None)).await;

        // The session has stored the JSON that older releases store.
        let stored = server.raft().propose_once(id, r#""ToNested""#).await.unwrap().response;
        assert_eq!(kontiki_sqlite::response(stored).unwrap(), r#"{"Nested":null}"#);
        stop(server).await;
    });
}
