//! Thousands of connections that never finish their handshake.

use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use smol::net::TcpStream;
use smol::process::Command;

use crate::cluster::{Cluster, with_and_without_tls};

#[test]
fn flood_of_unfinished_connections_is_rejected() {
    with_and_without_tls(async |cluster: &Cluster| {
        let flood = async {
            let mut attacker = attacker_command();
            attacker.args(["--exact", "flood::attacker"]).stdout(Stdio::null());
            attacker.env(TARGET, cluster.leader().raft().address());
            assert!(attacker.status().await.unwrap().success());
        };
        let (reason, log) = match cluster.is_secure() {
            true => ("bad_handshakes", "too many unfinished handshakes"),
            false => ("evicted", ""),
        };
        cluster.attack(reason, log, flood).await;
    });
}

/// Starts this program again, so that the attacker has its own limit on file descriptors.
fn attacker_command() -> Command {
    let this = std::env::current_exe().unwrap();
    if cfg!(windows) {
        // Windows has no such limit.
        return Command::new(this);
    }
    // The hard limit of macOS is `unlimited`, which is not a valid soft limit.
    let script = r#"ulimit -n 10240 2>/dev/null || ulimit -n $(ulimit -H -n); exec "$0" "$@""#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(this);
    shell
}

/// The other test runs this one in a separate process. Otherwise, it does nothing.
#[test]
fn attacker() {
    let Ok(address) = std::env::var(TARGET) else { return };
    let connect = |count| join_all((0..count).map(|_| TcpStream::connect(&address)));
    // These connections alone exceed the limits of the server, however slow the machine is.
    let _open = smol::block_on(connect(100));
    // The queue of the listener is short, so the system sends many requests again after a second.
    let connecting = async { drop(connect(CONNECTIONS).await) };
    smol::block_on(smol::future::or(connecting, async {
        smol::Timer::after(Duration::from_secs(4)).await;
    }));
}

/// macOS and Windows have only 16,384 ephemeral ports, which the other tests need, too.
const CONNECTIONS: usize = if cfg!(target_os = "linux") { 10_000 } else { 2_000 };
/// The environment variable with the address of the victim.
const TARGET: &str = "KONTIKI_ATTACK";
