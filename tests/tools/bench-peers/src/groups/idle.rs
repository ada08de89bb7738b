//! The cost of a thousand groups without traffic, and the failure of one of their servers.

use std::time::Duration;

use tempfile::TempDir;

use super::server::Server;
use crate::goals::{Goal, Limit};
use crate::load::Stopwatch;
use crate::ports;
use crate::rows::{Spread, median};

/// Measures three servers with a thousand groups, and three others with one group.
pub(crate) fn measure() -> Vec<Goal> {
    let mut cluster = Cluster::start();
    let empty = cluster.memory_kib();
    let stopwatch = Stopwatch::start();
    let report = |what: &str| eprintln!("{:.0} s: {what}", stopwatch.elapsed().as_secs_f64());
    report("creating 1,000 groups");
    cluster.create(GROUPS);
    report("writing 10,000 commands to each of them");
    cluster.request_from_all(&format!("write {COMMANDS}"));
    report("waiting until the groups are idle");
    cluster.settle();
    let memory = (cluster.memory_kib() - empty) / f64::from(GROUPS);
    report("measuring the idle groups");
    let idle = cluster.percent_of_a_core();
    report("measuring the failure of a server");
    let (many, opened) = cluster.fail_repeatedly();
    cluster.fail();
    cluster.settle();
    let idle_without_server = cluster.percent_of_a_core();

    report("measuring the failure of a server with one group");
    cluster = Cluster::start();
    cluster.create(1);
    let (one, _) = cluster.fail_repeatedly();
    report(&format!("until all groups have a leader: {many:.2} s, one group: {one:.2} s"));
    let percent =
        [idle, idle_without_server].map(|percent| (Spread::of([percent]), Limit::AtMost(1.0)));
    let name = "1,000 idle groups, each after 10,000 commands: CPU time of a server / while \
                another one is off, in percent of a core";
    vec![
        Goal { name: name.to_owned(), values: [percent.to_vec(), Vec::new()] },
        Goal::on_smol("the same groups: KiB of memory of each", memory, Limit::AtMost(64.0)),
        Goal::on_smol(
            "a server with 1,000 groups fails: time until all have a leader ÷ one group",
            many / one,
            Limit::AtMost(2.0),
        ),
        Goal::on_smol(
            "this server starts again: seconds until its groups are open",
            opened,
            Limit::AtMost(5.0),
        ),
    ]
}

struct Cluster {
    /// `None` while a server is off.
    servers: [Option<Server>; 3],
    addresses: [String; 3],
    directory: TempDir,
}

impl Cluster {
    fn start() -> Self {
        let mut cluster = Self {
            servers: [None, None, None],
            addresses: [(); 3].map(|()| ports::reserve_address().expect("a port is free")),
            directory: tempfile::tempdir().expect("a temporary directory can be created"),
        };
        cluster.servers = [0, 1, 2].map(|number| Some(cluster.start_server(number)));
        cluster.running().for_each(Server::wait_until_open);
        cluster
    }

    fn start_server(&self, number: usize) -> Server {
        let mut addresses = self.addresses.each_ref();
        addresses.swap(0, number);
        Server::start(&self.directory.path().join(number.to_string()), &addresses)
    }

    fn running(&mut self) -> impl Iterator<Item = &mut Server> {
        self.servers.iter_mut().flatten()
    }

    fn create(&mut self, groups: u32) {
        let first = self.running().next().expect("all servers run");
        first.request(&format!("create {groups}"));
        self.request_from_all("wait-for-preferred-leaders");
    }

    /// Lets all servers execute a request at the same time.
    fn request_from_all(&mut self, request: &str) {
        self.running().for_each(|server| server.send(request));
        self.running().for_each(|server| drop(server.response()));
    }

    /// Waits until the groups are idle, and the last snapshots are written.
    fn settle(&mut self) {
        self.request_from_all("wait-until-idle");
        pause(Duration::from_secs(10));
        self.request_from_all("wait-until-idle");
    }

    /// Returns the memory of the largest server.
    fn memory_kib(&mut self) -> f64 {
        self.running().map(|server| server.memory_kib()).fold(0.0, f64::max)
    }

    /// Returns the processor time of the busiest server.
    fn percent_of_a_core(&mut self) -> f64 {
        let before: Vec<f64> = self.running().map(|server| server.seconds()).collect();
        let stopwatch = Stopwatch::start();
        pause(Duration::from_secs(20));
        let time = stopwatch.elapsed().as_secs_f64();
        let used = self.running().zip(before).map(|(server, before)| server.seconds() - before);
        100.0 * used.fold(0.0, f64::max) / time
    }

    /// Kills a server and starts it again, several times. Returns the seconds until all groups have
    /// a leader, and until the server has opened its groups.
    fn fail_repeatedly(&mut self) -> (f64, f64) {
        let (mut leaders, mut opened) = (Vec::new(), Vec::new());
        for _ in 0..FAILURES {
            let (failed, seconds) = self.fail();
            leaders.push(seconds);
            let stopwatch = Stopwatch::start();
            let mut server = self.start_server(failed);
            server.wait_until_open();
            opened.push(stopwatch.elapsed().as_secs_f64());
            self.servers[failed] = Some(server);
        }
        (median(leaders), median(opened))
    }

    /// Kills the server that leads the first group while all groups are idle. Returns its number,
    /// and the seconds until all groups have another leader.
    fn fail(&mut self) -> (usize, f64) {
        self.request_from_all("wait-for-preferred-leaders");
        self.request_from_all("wait-until-idle");
        let leader = self.running().next().expect("all servers run").request("leader");
        let number = self.running().position(|server| server.id == leader);
        let number = number.expect("a server leads the group");
        let stopwatch = Stopwatch::start();
        self.servers[number] = None;
        self.request_from_all(&format!("wait-for-another-leader-than {leader}"));
        (number, stopwatch.elapsed().as_secs_f64())
    }
}

fn pause(time: Duration) {
    smol::block_on(smol::Timer::after(time));
}

const GROUPS: u32 = 1_000;
const COMMANDS: u32 = 10_000;
const FAILURES: usize = 5;
