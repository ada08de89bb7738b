use std::path::Path;

use crate::{Program, get, ports, remove, repeat, text, with_timeout};

#[test]
fn demo_succeeds_twice_on_one_directory() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let mut tables = Vec::new();
        // In the second run, all servers have moved to other ports.
        for port in [reserve_ports(), "0".to_owned()] {
            let arguments = ["--demo", "--port", &port, "--data", text(data.path())];
            let exit = Program::start("three_nodes", &arguments).wait().await;
            assert_eq!(exit.code, Some(0), "{}{}", exit.out, exit.errors);
            for step in ["1. ", "2. ", "3. ", "4. ", "5. ", "6. "] {
                assert!(exit.out.contains(&format!("\n{step}")), "{step} in {}", exit.out);
            }
            assert!(exit.out.contains(" ms after the crash"), "{}", exit.out);
            assert!(exit.out.contains("finds 100 of 100"), "{}", exit.out);
            assert!(exit.out.contains("its own copy has 100 of 100 writes"), "{}", exit.out);
            let head = "Node       ID                                    Address          State";
            assert!(exit.out.starts_with(head), "{}", exit.out);
            let ids = exit.out.lines().skip(1).take(3).map(|line| line[..47].to_owned());
            tables.push(ids.collect::<Vec<_>>());
        }
        assert_eq!(tables[0], tables[1], "the second run has different servers");
        assert!(data.path().join("n3").join("log").is_dir());
    });
}

/// Returns the first of a range of reserved ports for three servers that are restarted.
fn reserve_ports() -> String {
    ports::reserve(22).unwrap().to_string()
}

/// Starts the example. Returns the program and the HTTP addresses of its servers.
async fn serve(port: &str, data: &Path) -> (Program, Vec<String>) {
    let mut program = Program::start("three_nodes", &["--port", port, "--data", text(data)]);
    let hint = program.line("Try these commands on any node").await;
    let (_, addresses) = hint.split_once('(').unwrap();
    let addresses = addresses.trim_end_matches("):").split(", ").map(str::to_owned).collect();
    (program, addresses)
}

#[cfg(feature = "slow-tests")]
#[test]
fn ctrl_c_transfers_leadership_and_keeps_the_data() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let (mut program, http) = serve(&reserve_ports(), data.path()).await;
        program.line("leads n1, n2, n3 (voters: 3)").await;
        repeat(&http[1], "PUT", "/kv/greeting", b"hello").await;
        let hint = "/v1/operator/raft/configuration?pretty";
        let (status, _, body) = get(&http[2], hint).await;
        let servers: serde_json::Value = serde_json::from_slice(&body).unwrap();
        let servers = servers["Servers"].as_array().unwrap();
        assert_eq!((status, servers.len()), (200, 3));
        let id = |name: &str| {
            let server = servers.iter().find(|server| server["Node"] == name).unwrap();
            server["ID"].as_str().unwrap().to_owned()
        };
        // The example prints one line for each change.
        let transfer = format!("/v1/operator/raft/transfer-leadership?id={}", id("n2.global"));
        repeat(&http[2], "PUT", &transfer, b"").await;
        remove(&http[2], "ID", &id("n1.global")).await;
        // On a busy machine, another server may have been elected in the meantime.
        repeat(&http[2], "PUT", &transfer, b"").await;
        program.line("n2 leads n2, n3 (voters: 2)").await;
        program.interrupt().await;
        let exit = program.wait().await;
        assert_eq!(exit.code, Some(0), "{}{}", exit.out, exit.errors);
        assert!(exit.out.ends_with("shutting down\n"), "{}", exit.out);
        assert_eq!(exit.errors, "");

        // A restart also works after the removal of a server.
        let (program, http) = serve("0", data.path()).await;
        assert_eq!(get(&http[1], "/kv/greeting").await.2, b"hello");
        program.interrupt().await;
        drop(program);
    });
}

#[cfg(feature = "slow-tests")]
#[test]
fn invalid_start_prints_one_line() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let (mut program, _) = serve("0", data.path()).await;
        let taken = reserve_ports();
        let _listener = std::net::TcpListener::bind(format!("127.0.0.1:{taken}")).unwrap();
        let at = text(data.path());
        let other = data.path().join("other");
        let in_use = "is in use by another process";
        for (arguments, expected) in [
            (["--port", "65535", "--data", at], "65535 is not in 0..=65514"),
            (["--port", &taken, "--data", text(&other)], "Address already in use"),
            (["--port", "0", "--data", at], in_use),
        ] {
            let exit = Program::start("three_nodes", &arguments).wait().await;
            assert!(exit.code.is_some_and(|code| code != 0), "{arguments:?}");
            assert_eq!(exit.errors.lines().count(), 1, "{}", exit.errors);
            assert!(exit.errors.contains(expected), "{}", exit.errors);
        }
        program.interrupt().await;
        assert_eq!(program.wait().await.code, Some(0));
    });
}
