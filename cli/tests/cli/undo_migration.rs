//! Follows the page "Undo a migration" with three servers.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::Runtime as _;
use kontiki::storage::FileStoreConfig;
use kontiki::transport::Bound;
use kontiki_conformance::TestRuntime;
use kontiki_sqlite::{Error, Options, Sqlite, Transaction};
use kontiki_transport_memory::Network;
use tempfile::TempDir;

use crate::with_runtime;

const PAGE: &str = include_str!("../../../docs/guide/undo_migration.md");
const USERS: &str = "CREATE TABLE users (active); INSERT INTO users VALUES (1), (1), (0)";
const HARMFUL: &str = "DELETE FROM users WHERE active";
const CORRECT: &str = "DELETE FROM users WHERE NOT active";
const LIMIT: Duration = Duration::from_secs(300);

#[test]
fn migration_is_undone_in_the_running_cluster() {
    with_runtime(async |runtime| {
        let mut cluster = Cluster::after_harmful_migration(runtime).await;
        let checksum = cluster.correct_the_script().await;
        cluster.roll_out(|options| corrected(options, checksum)).await;
        assert_eq!(cluster.users().await, [1; 3]);

        let [restore] = commands("Restore in the running cluster");
        let output = cluster.run(restore).await;
        assert_eq!(output.lines().count(), 2, "{output}");
        assert!(output.lines().all(|line| PAGE.contains(line)), "{output}");
        assert_eq!(cluster.users().await, [2; 3]);
    });
}

#[test]
fn migration_is_undone_in_a_new_cluster() {
    with_runtime(async |runtime| {
        let mut cluster = Cluster::after_harmful_migration(runtime).await;
        let checksum = cluster.correct_the_script().await;
        for server in cluster.servers.drain(..) {
            server.raft().clone().shutdown().await.unwrap();
        }

        let [reset, restore] = commands("Restore to a new cluster");
        for n in 0..3 {
            cluster.run(&reset.replace("/var/lib/shop", &n.to_string())).await;
        }
        cluster.run(&restore.replace("/var/lib/shop", "0")).await;
        for n in 0..3 {
            let server = cluster.start(n, |options| corrected(options, checksum)).await;
            cluster.servers.push(server);
        }
        assert_eq!(cluster.users().await, [2; 3]);
    });
}

fn corrected(options: Options, checksum: u64) -> Options {
    options.migrations([USERS, CORRECT]).replaces_migration(2, checksum)
}

/// Returns the arguments of the commands in a section of the page.
fn commands<const N: usize>(heading: &str) -> [&'static str; N] {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let commands = section.lines().filter_map(|line| line.trim().strip_prefix("kontiki "));
    commands.collect::<Vec<_>>().try_into().unwrap()
}

#[derive(serde::Deserialize, serde::Serialize)]
struct NoCommand;

impl kontiki_sqlite::Command for NoCommand {
    type Response = ();

    fn apply(self, _: &Transaction<'_>) -> Result<(), Error> {
        Ok(())
    }
}

struct Cluster {
    runtime: TestRuntime,
    network: Network,
    servers: Vec<Sqlite<NoCommand>>,
    directory: TempDir,
}

impl Cluster {
    async fn after_harmful_migration(runtime: &TestRuntime) -> Self {
        let network = Network::new(runtime.clone());
        let directory = tempfile::tempdir().unwrap();
        let mut cluster = Self { runtime: runtime.clone(), network, servers: vec![], directory };

        let starts = (0..3).map(|n| cluster.start(n, |options| options.migrations([USERS])));
        cluster.servers = join_all(starts).await;
        assert_eq!(cluster.users().await, [3; 3]);
        cluster.run("operator snapshot save before-migration.snap").await;

        cluster.roll_out(|options| options.migrations([USERS, HARMFUL])).await;
        while cluster.users().await != [1; 3] {
            runtime.timer(runtime.now() + Duration::from_millis(100)).await;
        }
        cluster
    }

    /// Returns the checksum that the error prints.
    async fn correct_the_script(&self) -> u64 {
        let [save] = commands("Correct the script");
        self.run(save).await;

        let undeclared = Options::new("").migrations([USERS, CORRECT]);
        let error = undeclared.check_migrations(self.path("after-migration.snap")).unwrap_err();
        let error = error.to_string();
        let digits = &error.split_once("0x").unwrap().1[..16];
        let page = PAGE.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(page.contains(&error.replace(digits, "CHECKSUM")), "{error}");

        let checksum = u64::from_str_radix(digits, 16).unwrap();
        let checked =
            corrected(undeclared, checksum).check_migrations(self.path("before-migration.snap"));
        assert_eq!(checked.unwrap().len(), 1);
        checksum
    }

    async fn roll_out(&mut self, release: impl Fn(Options) -> Options) {
        for n in 0..3 {
            self.servers.remove(n).raft().clone().shutdown().await.unwrap();
            let server = self.start(n, &release).await;
            self.servers.insert(n, server);
        }
    }

    async fn start(&self, n: usize, release: impl Fn(Options) -> Options) -> Sqlite<NoCommand> {
        let address = |n| format!("server-{n}:1");
        let data = self.path(&n.to_string());
        let options = release(Options::new(data.join("state.db")));
        let server = Sqlite::builder(self.runtime.clone(), options)
            .unwrap()
            .data_dir(data)
            .store_config(FileStoreConfig { segment_bytes: 1 << 20 })
            .transport(Bound::new(self.network.endpoint(address(n)), address(n)))
            .cluster((0..3).map(address))
            .election_timeout(Duration::from_millis(200))
            .configure(|config| config.request_timeout = LIMIT);

        let server = server.start().await.unwrap();
        server.raft().ready(LIMIT).await.unwrap();
        server
    }

    /// Returns the number of users on each server.
    async fn users(&self) -> Vec<i64> {
        let count = |server: &Sqlite<NoCommand>| {
            let server = server.clone();
            let sql = "SELECT count(*) FROM users";
            async move { server.read(|db| db.query_row(sql, [], |row| row.get(0))).await.unwrap() }
        };
        join_all(self.servers.iter().map(count)).await
    }

    /// Runs the CLI, with the first server if there is one. Returns its output.
    async fn run(&self, arguments: &str) -> String {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
        command.args(arguments.split(' ')).current_dir(self.directory.path());
        let api = self.serve_api().await;
        if let Some(api) = &api {
            command.env("NOMAD_ADDR", format!("http://{}", api.local_address()));
        }

        let output = smol::unblock(move || command.output()).await.unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    async fn serve_api(&self) -> Option<Server> {
        let raft = self.servers.first()?.raft().clone();
        let api = Arc::new(OperatorApi::new(raft, Arc::new(AllowAll::new()), ApiConfig::default()));
        let runtime = Arc::new(self.runtime.clone());
        let config = ServerConfig::default();
        Some(Server::bind(runtime.clone(), runtime, "127.0.0.1:0", api, config).await.unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}
