//! Values are stored as given, or refused.

use kontiki::Outcome;
use kontiki::transport::Bound;
use kontiki_sqlite::{Command, Error, Options, Sqlite, Transaction};
use serde::{Deserialize, Serialize};

use crate::servers::{LIMIT, Servers, address};
use crate::{number, run};

/// Stores a value, and responds with ten times as much.
#[derive(Deserialize, Serialize)]
struct Store {
    value: Option<Option<f64>>,
}

/// A response of 0 cannot be decoded.
#[derive(Debug, Deserialize, Serialize)]
enum Tenfold {
    Is(Option<f64>),
    #[serde(skip_deserializing)]
    Zero,
}

impl Command for Store {
    type Response = Tenfold;

    fn apply(self, db: &Transaction<'_>) -> Result<Tenfold, Error> {
        let insert = "INSERT INTO t VALUES (?1) RETURNING n * 10";
        let tenfold = db.query_row(insert, [self.value], |row| row.get(0))?;
        Ok(if tenfold == Some(0.0) { Tenfold::Zero } else { Tenfold::Is(tenfold) })
    }
}

#[test]
fn each_error_says_whether_the_value_was_stored() {
    run(async |runtime| {
        let servers = Servers::new(runtime, 1);
        let options = Options::new(servers.path(0)).migrations(["CREATE TABLE t (n)"]);
        let builder =
            Sqlite::builder(runtime.clone(), options).unwrap().data_dir(servers.file("0"));
        let builder =
            builder.transport(Bound::new(servers.network.endpoint(address(0)), address(0)));
        let server = builder
            .configure(|it| it.request_timeout = LIMIT)
            .single_server()
            .start()
            .await
            .unwrap();
        for (value, outcome, rows) in [
            (None, None, 1),
            (Some(None), Some(Outcome::NotApplied), 1),
            (Some(Some(f64::NAN)), Some(Outcome::NotApplied), 1),
            (Some(Some(f64::INFINITY)), Some(Outcome::NotApplied), 1),
            (Some(Some(f64::MAX)), Some(Outcome::NotApplied), 1),
            (Some(Some(0.0)), Some(Outcome::Applied), 2),
        ] {
            let error = server.propose(&Store { value }).await.err();
            assert_eq!(error.as_ref().map(Error::outcome), outcome, "{value:?}: {error:?}");
            assert_eq!(number(server.database(), "SELECT count(*) FROM t"), rows);
        }
        server.raft().clone().shutdown().await.unwrap();
    });
}
