//! A command never runs on an older schema than it needs.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{join, select};
use kontiki::runtime::Runtime as _;
use kontiki::wrapper::{self, Apply, Restore, Wrapper};
use kontiki::{BoxResult, Bytes, Parts, ReadError, StateMachine};
use kontiki_conformance::TestRuntime;
use kontiki_sqlite::{Error, Options};

use crate::replica::{Replica, attempt, needing};
use crate::run;
use crate::servers::{Servers, Sql};

const ITEMS: &str = "CREATE TABLE items (price); INSERT INTO items VALUES (5)";
const CENTS: &str = "UPDATE items SET price = price * 100";
const INSERT: &str = "INSERT INTO items VALUES (500)";

#[test]
fn command_is_rejected_until_its_migration_has_run() {
    let log = [
        attempt(1, 0, ITEMS),
        needing(2, INSERT),
        attempt(2, 0, CENTS),
        needing(2, INSERT),
        needing(1, "SELECT sum(price) FROM items"),
    ];
    let responses = Replica::new().apply(&log);
    assert!(responses[1].contains("it needs migration 2"), "{responses:?}");
    assert_eq!(responses[2..], ["", "", "Integer(1000)"]);
}

#[test]
fn commands_around_the_restore_of_an_older_backup_get_the_new_schema() {
    run(async |runtime| {
        let mut servers = Servers::start_all(runtime, 3, |it| it.migrations([ITEMS])).await;
        servers.content().await;
        let backup = servers.backup(0).await;
        servers.roll(&[2, 1, 0], |it| it.migrations([ITEMS, CENTS])).await;
        servers.reach_schema(2).await;

        for n in 0..3 {
            let is_restored = AtomicBool::new(false);
            let restore = async {
                servers.restore(n, &backup).await;
                is_restored.store(true, Ordering::Relaxed);
            };
            let write = async |n: usize| {
                while !is_restored.load(Ordering::Relaxed) {
                    match servers[n].propose(&Sql(INSERT.to_owned(), 2)).await {
                        Ok(_) | Err(Error::Propose(_)) => {}
                        Err(error) => panic!("the command was not proposed again: {error}"),
                    }
                }
            };
            join(restore, futures::future::join_all((0..9).map(|n| write(n % 3)))).await;
            assert_eq!(servers.number(n, "SELECT max(price) FROM items").await, 500);
        }
        servers.stop_all().await;
    });
}

/// Restores a backup from before the second migration through server 1. The leader needs
/// `load_time` to load it, and rejects all proposals meanwhile.
async fn restore_with_slow_leader(runtime: &TestRuntime, load_time: Duration) -> Servers {
    let mut servers = Servers::start_all(runtime, 3, |it| it.migrations([ITEMS])).await;
    servers.content().await;
    let backup = servers.backup(0).await;
    servers.roll(&[2, 1], |it| it.migrations([ITEMS, CENTS])).await;

    servers.stop(0).await;
    let slow = SlowRestore { runtime: runtime.clone(), load_time };
    let wrap = |mut parts: Parts| {
        parts.state_machine = wrapper::machine(slow, parts.state_machine);
        parts
    };
    let builder = servers.builder(0, |it: Options| it.migrations([ITEMS, CENTS])).unwrap();
    servers.launch(0, builder.wrap_parts(wrap)).await;
    servers.lead(0).await;
    servers.reach_schema(2).await;

    let has_loaded = servers.until(async || servers[1].database().schema_version() == 1);
    let restore = servers.restore(1, &backup);
    select(pin!(has_loaded), pin!(restore)).await;
    servers
}

#[test]
fn read_waits_for_the_migration_while_the_leader_still_loads_a_backup() {
    run(async |runtime| {
        let servers = restore_with_slow_leader(runtime, Duration::from_secs(3)).await;
        assert_eq!(servers.number(1, "SELECT price FROM items").await, 500);
        servers.stop_all().await;
    });
}

#[test]
fn read_fails_instead_of_getting_the_old_schema_if_the_leader_loads_for_long() {
    run(async |runtime| {
        let servers = restore_with_slow_leader(runtime, Duration::from_secs(15)).await;
        let read = servers[1].read(|_| Ok(())).await;
        assert!(matches!(read, Err(Error::Read(ReadError::TimedOut))), "{read:?}");

        assert_eq!(servers.number(1, "SELECT price FROM items").await, 500);
        servers.stop_all().await;
    });
}

#[test]
fn command_carries_its_needs_only_in_version_9() {
    run(async |runtime| {
        for version in [8, 9] {
            let mut servers = Servers::new(runtime, 1);
            let has_needs = Arc::new(AtomicBool::new(false));
            let observer = Observer(Arc::clone(&has_needs));
            let wrap = |mut parts: Parts| {
                parts.state_machine = wrapper::machine(observer, parts.state_machine);
                parts
            };
            let builder = servers.builder(0, |it: Options| it.migrations([ITEMS])).unwrap();
            let builder = builder.wrap_parts(wrap).configure(|it| it.kontiki_version = version);
            servers.launch(0, builder).await;

            servers[0].propose(&Sql(INSERT.to_owned(), 1)).await.unwrap();
            assert_eq!(has_needs.load(Ordering::Relaxed), version == 9);
            servers.stop_all().await;
        }
    });
}

/// Notes whether an envelope has the flag that 0.1.4 does not know.
struct Observer(Arc<AtomicBool>);

#[async_trait::async_trait]
impl Wrapper for Observer {
    async fn apply(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Apply,
    ) -> BoxResult<Option<Vec<Bytes>>> {
        let has_flag = call.commands.iter().any(|command| command.data[1] & 4 != 0);
        self.0.fetch_or(has_flag, Ordering::Relaxed);
        call.forward(inner).await
    }
}

/// Takes a long time to load a backup.
struct SlowRestore {
    runtime: TestRuntime,
    load_time: Duration,
}

#[async_trait::async_trait]
impl Wrapper for SlowRestore {
    async fn restore(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Restore<'_>,
    ) -> BoxResult<bool> {
        let is_replaced = call.forward(inner).await?;
        if is_replaced {
            self.runtime.timer(self.runtime.now() + self.load_time).await;
        }
        Ok(is_replaced)
    }
}
