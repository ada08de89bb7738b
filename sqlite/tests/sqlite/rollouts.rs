//! The property test for clusters: generated migrations and commands, with restarts, rolling
//! releases, corrections, restores and full disks. The seed determines the steps, but not the
//! timing.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use fastrand::Rng;
use futures::future::{join, join_all};
use kontiki::runtime::{Runtime as _, Smol};
use kontiki::wrapper::{self, Apply, Wrapper};
use kontiki::{BoxResult, Bytes, Outcome, Parts, StateMachine};
use kontiki_conformance::TestRuntime;
use kontiki_sqlite::{Error, Options};
use rusqlite::functions::FunctionFlags;

use crate::disks;
use crate::property::{Generator, TABLES, seeds};
use crate::servers::{LIMIT, Servers, Sql};

#[test]
fn property_no_migration_stops_a_server_or_runs_twice() {
    let has_disks = match disks::enter_namespace() {
        Some(true) => true,
        Some(false) => return,
        None => false,
    };

    for seed in seeds(3) {
        println!("seed {seed}");
        let runtime = TestRuntime::fast_forward(Smol::new());
        smol::block_on(runtime.run(async {
            let mut world = World::new(&runtime, seed, has_disks).await;
            for _ in 0..2 {
                let backup = world.backup().await;
                world.add_migration().await;
                if has_disks && world.rng.bool() {
                    world.fill_disks().await;
                }
                if world.rng.bool() {
                    world.undo_migration(backup).await;
                }
            }
            world.check().await;
        }));
    }
}

/// A build of the application.
#[derive(Clone, Default)]
struct Release {
    migrations: Vec<String>,
    /// It has the functions `f1` to this one.
    functions: usize,
    /// The numbers and the checksums of replaced scripts.
    replaced: Vec<(u32, u64)>,
}

/// A backup, and the commands that it contains.
struct Backup {
    bytes: Vec<u8>,
    acknowledged: i64,
    unknown: i64,
}

impl Release {
    /// Sets the migrations of this release.
    fn options(&self, mut options: Options) -> Options {
        for &(number, checksum) in &self.replaced {
            options = options.replaces_migration(number, checksum);
        }
        options.migrations(&self.migrations)
    }
}

struct World {
    servers: Servers,
    generator: Generator,
    rng: Rng,
    newest: Release,
    installed: [Release; 3],
    /// How often each server has begun each migration.
    runs: Arc<Mutex<BTreeMap<(usize, u32), u32>>>,
    acknowledged: i64,
    unknown: i64,
}

impl World {
    async fn new(runtime: &TestRuntime, seed: u64, has_disks: bool) -> Self {
        let mut rng = Rng::with_seed(seed);
        let mut generator = Generator { rng: rng.fork(), is_repeatable: false };
        let mut tables: Vec<_> = (0..=TABLES).map(|number| generator.command(number)).collect();
        tables.push(
            "CREATE TABLE ids (id INTEGER PRIMARY KEY AUTOINCREMENT, n); CREATE TABLE done (n);
             CREATE TABLE early (n); CREATE TABLE ballast (body)"
                .into(),
        );
        let newest = Release { migrations: vec![tables.join(";")], ..Release::default() };
        let installed = [(); 3].map(|()| newest.clone());
        let mut servers = Servers::new(runtime, 3);
        if has_disks {
            servers.mount_disks(32);
        }
        let (runs, acknowledged, unknown) = Default::default();
        let mut world =
            Self { servers, generator, rng, newest, installed, runs, acknowledged, unknown };
        for n in 0..3 {
            world.start(n).await;
        }
        assert_eq!(world.outcome().await, None);
        world
    }

    /// Rolls out a migration, and then corrected releases until it has succeeded.
    async fn add_migration(&mut self) {
        let number = self.newest.migrations.len() + 1;
        let (is_slow, function) = (self.rng.u8(..3) == 0, self.newest.functions + 1);
        let begin = format!(
            "SELECT began({number}) /* slow: {is_slow} */; INSERT INTO done VALUES ({number})"
        );
        let parts = [
            "CREATE TEMP TABLE copy (id INTEGER PRIMARY KEY AUTOINCREMENT)".to_owned(),
            self.generator.command(u64::MAX).replace(" | ", ";"),
            format!("UPDATE ids SET n = f{function}(id)"),
            format!("CREATE VIEW v{number} AS SELECT f{function}(id) FROM ids"),
            "INSERT INTO ids (id) VALUES (0), (0)".to_owned(),
        ];
        let parts: Vec<_> = parts.into_iter().filter(|_| self.rng.u8(..3) == 0).collect();
        self.newest.migrations.push(format!("{begin}; {}", parts.join(";")));
        self.newest.functions += usize::from(self.rng.bool());
        for releases in 1.. {
            self.roll_out().await;
            // The status has the old error until the next attempt has ended.
            let runs = |n| self.runs.lock().unwrap().get(&(n, number as u32)).copied();
            self.servers.until(async || (0..3).all(|n| runs(n) >= Some(releases))).await;
            let error = self.outcome().await;
            let n = self.rng.usize(..3);
            self.restart(n).await;
            let runs = self.runs.lock().unwrap().clone();
            assert!(
                (0..3).all(|n| runs[&(n, number as u32)] == releases),
                "{runs:?} after {releases}: {error:?}"
            );
            match error {
                None => return,
                Some(error) if error.contains("no such function") => self.newest.functions += 1,
                Some(_) => self.newest.migrations[number - 1] = begin.clone(),
            }
        }
    }

    async fn backup(&mut self) -> Backup {
        let bytes = self.servers.backup(self.rng.usize(..3)).await;
        Backup { bytes, acknowledged: self.acknowledged, unknown: self.unknown }
    }

    /// Replaces the script of the last migration, and restores a backup from before it under load.
    async fn undo_migration(&mut self, backup: Backup) {
        let number = self.newest.migrations.len() as u32;
        let script = format!("SELECT began({number}); INSERT INTO done VALUES (-{number})");
        *self.newest.migrations.last_mut().unwrap() = script;
        let options = self.newest.options(Options::new(self.servers.file("unused.db")));
        let refusal = options.check_migrations(self.servers.path(0)).unwrap_err();
        let Error::ChangedMigration { checksum, .. } = refusal else { panic!("{refusal}") };
        self.newest.replaced.push((number, checksum));

        let mut runs = self.runs.lock().unwrap().clone();
        self.roll_out().await;
        assert_eq!(*self.runs.lock().unwrap(), runs, "the correction has run without a restore");

        self.restore_under_load(&backup.bytes, number).await;
        (self.acknowledged, self.unknown) = (backup.acknowledged, backup.unknown);
        assert_eq!(self.outcome_after_restore().await, None);

        for n in 0..3 {
            *runs.get_mut(&(n, number)).unwrap() += 1;
        }
        assert_eq!(*self.runs.lock().unwrap(), runs);
        assert_eq!(self.servers.number(0, "SELECT min(n) FROM done").await, -i64::from(number));
        assert_eq!(self.servers.number(0, "SELECT count(*) FROM early").await, 0);
        self.write(0).await;
    }

    /// Restores a backup while clients propose commands that need the migration `number`. Each one
    /// leaves a row if it runs without that migration.
    async fn restore_under_load(&mut self, backup: &[u8], number: u32) {
        let restoring = self.rng.usize(..3);
        let servers = &self.servers;
        let sql =
            format!("INSERT INTO early SELECT 1 WHERE {number} NOT IN (SELECT abs(n) FROM done)");
        let command = &Sql(sql, number);

        let is_restored = &AtomicBool::new(false);
        let write = |n: usize| async move {
            while !is_restored.load(Ordering::Relaxed) {
                match servers[n % 3].propose(command).await {
                    Ok(_) | Err(Error::Propose(_) | Error::Read(_)) => {}
                    Err(error) => panic!("the command was not proposed again: {error}"),
                }
            }
        };
        let restore = async {
            servers.restore(restoring, backup).await;
            is_restored.store(true, Ordering::Relaxed);
        };
        join(restore, join_all((0..6).map(write))).await;
    }

    async fn outcome_after_restore(&self) -> Option<String> {
        // This read waits for the restore and for the migration.
        self.servers.content().await;
        self.outcome().await
    }

    /// Lets another program fill some disks just before a large command. No server may stop, and
    /// the command must not be rejected.
    async fn fill_disks(&mut self) {
        let mut full = vec![0, 1, 2];
        self.rng.shuffle(&mut full);
        full.truncate(self.rng.usize(1..=3));
        let proposer = self.rng.usize(..3);
        let pause = Duration::from_millis(self.rng.u64(..5_000));
        let servers = &self.servers;
        let rows_before = servers.number(0, BALLAST_ROWS).await;

        for &n in &full {
            servers.disks[n].fill();
        }
        let result =
            servers.propose(proposer, "INSERT INTO ballast VALUES (zeroblob(1500000))").await;
        servers.sleep(pause).await;
        for &n in &full {
            let count =
                servers[n].read_stale(|db| db.query_row(BALLAST_ROWS, [], |row| row.get(0)));
            assert!(count.await.is_ok_and(|rows: i64| rows <= rows_before + 1));
            assert_eq!(servers[n].raft().status().stop_reason, None);
            servers.disks[n].free();
        }

        for n in 0..3 {
            servers.until(async || servers.propose(n, "SELECT 1").await.is_ok()).await;
        }
        let added = servers.number(0, BALLAST_ROWS).await - rows_before;
        match result {
            Ok(_) => assert_eq!(added, 1),
            Err(error @ Error::Propose(_)) if error.outcome() == Outcome::NotApplied => {
                assert_eq!(added, 0)
            }
            Err(Error::Propose(_)) => assert!(added <= 1),
            Err(error) => panic!("a full disk has become a result: {error}"),
        }
    }

    async fn roll_out(&mut self) {
        let mut order = [0, 1, 2];
        self.rng.shuffle(&mut order);
        for n in order {
            self.installed[n] = self.newest.clone();
            self.restart(n).await;
        }
    }

    /// The others decide commands while this server is off.
    async fn restart(&mut self, n: usize) {
        self.servers.stop(n).await;
        let other = (n + self.rng.usize(1..3)) % 3;
        self.write(other).await;
        self.start(n).await;
        self.servers[n].raft().ready(LIMIT).await.unwrap();
        self.write(n).await;
    }

    async fn write(&mut self, n: usize) {
        let commands = [
            self.generator.command(u64::MAX),
            format!("UPDATE ids SET n = f{}(coalesce(n, id))", self.newest.functions),
            "UPDATE sqlite_sequence SET seq = seq + 10".to_owned(),
        ];
        for sql in commands.iter().filter(|sql| !sql.is_empty()) {
            // Any outcome is right if all servers have it.
            let _ = self.servers.propose(n, sql).await;
        }
        match self.servers.propose(n, "INSERT INTO ids (n) VALUES (1)").await {
            Ok(_) => self.acknowledged += 1,
            Err(error @ (Error::Propose(_) | Error::Read(_))) => {
                self.unknown += i64::from(error.outcome() != Outcome::NotApplied)
            }
            Err(error) => panic!("the old schema does not serve: {error}"),
        }
    }

    /// Waits until all servers report the same outcome of the last migration. Returns the error.
    async fn outcome(&self) -> Option<String> {
        let (servers, last) = (&self.servers, self.newest.migrations.len() as u32);
        for n in 0..3 {
            servers[n].raft().ready(LIMIT).await.unwrap();
        }
        let stored = "SELECT max(owner ->> '$.failure.reason') FROM _kontiki WHERE owner GLOB '{*'";
        let error: Option<String> =
            servers[0].database().read(|db| db.query_row(stored, [], |row| row.get(0))).unwrap();
        let expected = error.as_ref().map(|it| format!("migration {last} has failed: {it}"));
        let agrees = |n: usize| {
            servers[n].raft().status().migration_error == expected
                && servers[n].database().schema_version() == last - u32::from(error.is_some())
        };
        servers.until(async || (0..3).all(agrees)).await;
        error
    }

    async fn start(&mut self, n: usize) {
        let installed = self.installed[n].clone();
        let functions = installed.functions;
        let release = |options: Options| {
            let runs = Arc::clone(&self.runs);
            installed.options(options).on_connect(move |db| {
                let (runs, flags) = (Arc::clone(&runs), FunctionFlags::SQLITE_UTF8);
                db.create_scalar_function("began", 1, flags, move |call| {
                    *runs.lock().unwrap().entry((n, call.get(0)?)).or_default() += 1;
                    Ok(0)
                })?;
                (1..=functions).try_for_each(|f| {
                    db.create_scalar_function(&*format!("f{f}"), 1, flags, |call| {
                        Ok(call.get::<i64>(0)? + 1)
                    })
                })
            })
        };
        let slow = Slow { runtime: self.servers.runtime.clone(), last: Bytes::new() };
        let wrap = |mut parts: Parts| {
            parts.state_machine = wrapper::machine(slow, parts.state_machine);
            parts
        };
        let builder = self.servers.builder(n, release).unwrap().wrap_parts(wrap);
        self.servers.launch(n, builder.configure(|it| it.request_timeout = TIMEOUT)).await;
    }

    async fn check(self) {
        let content = self.servers.content().await;
        assert_eq!(content["done"].len(), self.newest.migrations.len() - 1);
        let surplus = content["ids"].len() as i64 - self.acknowledged;
        assert!(self.acknowledged > 0 && (0..=self.unknown).contains(&surplus), "{surplus}");
        assert!(self.servers[0].database().compare().await.unwrap().is_equal());
        self.servers.stop_all().await;
    }
}

/// Lets each attempt of a slow migration take its time. The clock stands still while SQLite works.
struct Slow {
    runtime: TestRuntime,
    last: Bytes,
}

#[async_trait::async_trait]
impl Wrapper for Slow {
    async fn apply(
        &mut self,
        inner: &mut dyn StateMachine,
        call: Apply,
    ) -> BoxResult<Option<Vec<Bytes>>> {
        // The first bytes differ between the proposals of one attempt.
        for attempt in call.commands.iter().map(|command| command.data.slice(50..)) {
            if String::from_utf8_lossy(&attempt).contains("slow: true") && self.last != attempt {
                self.last = attempt;
                self.runtime.timer(self.runtime.now() + TIMEOUT * 5 / 4).await;
            }
        }
        call.forward(inner).await
    }
}

/// The request timeout. A slow migration takes longer.
const TIMEOUT: Duration = Duration::from_secs(3);
const BALLAST_ROWS: &str = "SELECT count(*) FROM ballast";
