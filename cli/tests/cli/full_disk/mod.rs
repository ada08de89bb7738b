//! Runs the commands of the page "The disk is full" on processes whose disks are full.

use std::time::Duration;

use serde_json::Value;
use smol::process::Command;
use tempfile::TempDir;

mod server;

use self::server::Settings;
use crate::fragile::Server;
use crate::ports::reserve_address;
use crate::skip::with_timeout;

const PAGE: &str = include_str!("../../../../docs/guide/full_disk.md");

#[test]
fn data_is_deleted_after_a_wasted_allowance() {
    with_timeout(async {
        let Some(mut cluster) = Cluster::start(false).await else { return };
        cluster.fill().await;

        let [status, backup] = commands("First steps");
        assert!(cluster.run(status).await.unwrap_err().contains("guide::full_disk"));
        cluster.run(backup).await.unwrap();

        // A forgotten writer takes the first allowance.
        let [allow, status, end_allowance] = commands("Delete data");
        cluster.retry(allow).await;
        cluster.fill().await;

        cluster.retry(allow).await;
        assert_eq!(cluster.request("clear").await, "applied");
        cluster.wait_for_space(status).await;
        cluster.retry(end_allowance).await;
        assert_eq!(cluster.request("grow").await, "applied");
        for server in &mut cluster.servers {
            assert_eq!(server.request("size").await, "5000 bytes");
        }
    });
}

#[test]
fn full_servers_are_replaced() {
    with_timeout(async {
        let Some(mut cluster) = Cluster::start(false).await else { return };
        cluster.fill().await;
        let size = cluster.request("size").await;

        let [remove] = commands("Replace the servers");
        for old in 0..3 {
            cluster.add_large_server().await;
            let member = cluster.member(old).await;
            cluster.retry(&remove.replace("$ID", member["ID"].as_str().unwrap())).await;

            let api = &cluster.settings[old].api;
            cluster.run(&format!("may-stop --wait 1m --address http://{api}")).await.unwrap();
        }

        cluster.wait_for_space("status").await;
        assert_eq!(cluster.request("size").await, size);
        assert_eq!(cluster.request("grow").await, "applied");
    });
}

#[test]
fn groups_are_moved_and_removed_on_full_hosts() {
    with_timeout(async {
        let Some(mut cluster) = Cluster::start(true).await else { return };
        for group in [7, 8] {
            cluster.retry(&format!("groups create {group} text")).await;
        }
        cluster.fill().await;
        cluster.retry("operator snapshot save --group 7 group.snap").await;

        // The removal comes first, because the move would end the shortage.
        let [place, remove] = commands("Move or remove groups");
        cluster.run(remove).await.unwrap();
        for _ in 0..3 {
            cluster.add_large_server().await;
        }
        cluster.retry(place).await;

        cluster.wait_for_space("status").await;
        while cluster.request("grow").await != "applied" {
            pause().await;
        }
    });
}

/// Returns the arguments of the commands in a section of the page.
fn commands<const N: usize>(heading: &str) -> [&'static str; N] {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let commands = section.lines().filter_map(|line| line.trim().strip_prefix("kontiki "));
    commands.collect::<Vec<_>>().try_into().unwrap()
}

struct Cluster {
    servers: Vec<Server>,
    settings: Vec<Settings>,
    /// The server that receives all requests.
    selected: usize,
    is_host: bool,
    directory: TempDir,
}

impl Cluster {
    /// Starts three servers on small disks. Returns `None` if the system does not permit that.
    async fn start(is_host: bool) -> Option<Self> {
        let directory = tempfile::tempdir().unwrap();
        let mounted = server::on_own_disk(directory.path(), "1m").arg("true").status().await;
        if !mounted.is_ok_and(|status| status.success()) {
            eprintln!("skipped: small disks need `unshare` and user namespaces");
            return None;
        }

        let mut cluster =
            Self { servers: Vec::new(), settings: Vec::new(), selected: 0, is_host, directory };
        let addresses: Vec<String> = (0..3).map(|_| reserve_address().unwrap()).collect();
        for address in &addresses {
            cluster.spawn(address.clone(), addresses.clone(), "3m");
        }
        for server in &mut cluster.servers {
            server.ready().await;
        }
        Some(cluster)
    }

    fn spawn(&mut self, address: String, cluster: Vec<String>, disk_size: &str) {
        let name = format!("db-{}", self.servers.len() + 1);
        let api = reserve_address().unwrap();
        let settings = Settings { name, address, api, cluster, is_host: self.is_host };
        self.servers.push(server::start(&settings, self.directory.path(), disk_size));
        self.settings.push(settings);
    }

    /// Adds a server, selects it, and waits until it has its final role.
    async fn add_large_server(&mut self) {
        let member = self.settings[self.selected].address.clone();
        self.spawn(reserve_address().unwrap(), vec![member], "64m");
        self.selected = self.servers.len() - 1;
        self.servers[self.selected].ready().await;

        loop {
            let member = self.member(self.selected).await;
            if member["Role"] == member["TargetRole"] {
                return;
            }
            pause().await;
        }
    }

    /// Lets the state grow until the leader keeps refusing commands, and selects that leader.
    async fn fill(&mut self) {
        let status = if self.is_host { "status --json --group 7" } else { "status --json" };
        let mut refusals = 0;
        while refusals < 10 {
            let response = self.request("grow").await;
            if response == "applied" {
                refusals = 0;
                continue;
            }

            refusals += u32::from(response.contains("the disk is full"));
            pause().await;
            let leader = &self.json(status).await["LeaderAddress"];
            let leader = self.settings.iter().position(|server| *leader == server.address);
            self.selected = leader.unwrap_or(self.selected);
        }
    }

    async fn request(&mut self, line: &str) -> String {
        self.servers[self.selected].request(line).await
    }

    async fn wait_for_space(&self, status: &str) {
        while self.retry(status).await.contains("has a full disk") {
            pause().await;
        }
    }

    async fn member(&self, number: usize) -> Value {
        let status = self.json("status --json").await;
        let mut members = status["Servers"].as_array().unwrap().iter();
        members.find(|member| member["Address"] == self.settings[number].address).unwrap().clone()
    }

    /// Returns the JSON that the CLI prints, also if it then reports an outage.
    async fn json(&self, arguments: &str) -> Value {
        let output = self.tool(arguments).output().await.unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    }

    /// Repeats a command until it succeeds, for at least two minutes.
    async fn retry(&self, arguments: &str) -> String {
        for _ in 0..240 {
            match self.run(arguments).await {
                Ok(output) => return output,
                Err(output) => eprintln!("{arguments}: {output}"),
            }
            pause().await;
        }
        panic!("`kontiki {arguments}` keeps failing");
    }

    async fn run(&self, arguments: &str) -> Result<String, String> {
        let output = self.tool(arguments).output().await.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    fn tool(&self, arguments: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
        command.args(arguments.split(' ')).current_dir(self.directory.path());
        command.env("NOMAD_ADDR", format!("http://{}", self.settings[self.selected].api));
        command
    }
}

/// Waits before the processes are polled again.
async fn pause() {
    smol::Timer::after(Duration::from_millis(500)).await;
}
