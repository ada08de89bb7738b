//! The example `leader_election`.

use futures::future::select_all;

use crate::{Program, ports, with_timeout};

#[test]
fn another_server_takes_the_job_of_a_killed_leader() {
    with_timeout(async {
        let directory = tempfile::tempdir().unwrap();
        let addresses = [(); 3].map(|()| ports::reserve_address().unwrap());
        let start = |number: usize| {
            let mut arguments = addresses.each_ref().map(String::as_str);
            arguments.rotate_left(number);
            Program::start_in(directory.path(), "leader_election", &arguments)
        };
        let mut servers = Vec::from([0, 1, 2].map(start));
        let (leader, first) = next_run(&mut servers).await;
        servers.remove(leader).kill().await;
        // On a busy machine, the output may still contain lines of an earlier leader.
        let mut term = 0;
        while term <= first {
            (_, term) = next_run(&mut servers).await;
            assert_ne!(term, first, "two servers ran the job in the same term");
        }
    });
}

#[test]
fn missing_addresses_are_explained() {
    with_timeout(async {
        let exit = Program::start("leader_election", &[]).wait().await;
        assert_eq!(exit.code, Some(1));
        assert!(exit.errors.contains("pass the addresses"), "{}", exit.errors);
    });
}

#[test]
fn guide_contains_the_program() {
    let (_, program) =
        include_str!("../../examples/leader_election.rs").split_once("\nuse ").unwrap();
    assert!(include_str!("../../docs/guide/leader_jobs.md").contains(program));
}

/// Waits until a server runs the job. Returns its position in `servers`, and its term.
async fn next_run(servers: &mut [Program]) -> (usize, u64) {
    let lines = servers.iter_mut().map(|server| Box::pin(server.line("runs the job in term")));
    let (line, server, _) = select_all(lines).await;
    (server, line.rsplit(' ').next().unwrap().parse().unwrap())
}
