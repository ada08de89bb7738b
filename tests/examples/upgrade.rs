//! A rolling upgrade of real processes under load, and a return to the old release.

use std::path::Path;

use crate::{Program, ports, with_timeout};

struct Cluster<'a> {
    directory: &'a Path,
    addresses: [String; 3],
    servers: [Option<Program>; 3],
    /// The sum of the numbers that were added successfully.
    added: u64,
}

impl Cluster<'_> {
    fn start(&mut self, server: usize, release: &str) {
        let mut arguments = self.addresses.each_ref().map(String::as_str);
        arguments.rotate_left(server);
        let arguments = [&[release], &arguments[..]].concat();
        self.servers[server] = Some(Program::start_in(self.directory, "upgrade", &arguments));
    }

    async fn stop(&mut self, server: usize) {
        let mut program = self.servers[server].take().unwrap();
        program.signal("-TERM").await;
        self.added += number_after(&program.line("has added").await, "added ");
        let exit = program.wait().await;
        assert_eq!(exit.code, Some(0), "{}{}", exit.out, exit.errors);
        assert!(!exit.out.contains("not confirmed"), "a write failed: {}", exit.out);
    }

    /// Restarts a server with another release, and waits until it writes.
    async fn install(&mut self, server: usize, release: &str, version: &str) {
        self.stop(server).await;
        self.start(server, release);
        self.wait_for(server, version).await;
    }

    async fn wait_for(&mut self, server: usize, text: &str) -> u64 {
        let line = self.servers[server].as_mut().unwrap().line(text).await;
        number_after(&line, "sum is ")
    }
}

fn number_after(line: &str, text: &str) -> u64 {
    let digits = line.split(text).nth(1).unwrap().split(',').next().unwrap();
    digits.parse().unwrap()
}

#[test]
fn servers_are_upgraded_one_after_another_under_load() {
    with_timeout(async {
        let directory = tempfile::tempdir().unwrap();
        let addresses = [(); 3].map(|()| ports::reserve_address().unwrap());
        let servers = [None, None, None];
        let mut cluster = Cluster { directory: directory.path(), addresses, servers, added: 0 };
        (0..3).for_each(|server| cluster.start(server, "1"));
        for server in 0..3 {
            cluster.wait_for(server, "version is 1").await;
        }
        cluster.install(0, "2", "version is 1").await;
        cluster.install(1, "2", "version is 1").await;
        // The old release still works, because the last server has not been upgraded.
        cluster.install(0, "1", "version is 1").await;
        cluster.install(0, "2", "version is 1").await;
        cluster.install(2, "2", "version is 2").await;

        // Now the old release does not start any more, and nothing is lost.
        cluster.stop(0).await;
        cluster.start(0, "1");
        let exit = cluster.servers[0].as_mut().unwrap().wait().await;
        assert_eq!(exit.code, Some(1));
        assert!(exit.errors.contains("the cluster uses a newer version"), "{}", exit.errors);
        cluster.start(0, "2");
        cluster.stop(1).await;
        while cluster.wait_for(0, "version is 2").await < cluster.added {}
    });
}
