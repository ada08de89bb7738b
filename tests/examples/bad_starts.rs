//! Each invalid start prints an error and returns an exit code other than 0.

use std::path::Path;

use crate::kv::start;
use crate::{Program, ports, text, with_timeout};

async fn assert_rejected(arguments: &[&str], expected: &str) {
    let exit = Program::start("kv", arguments).wait().await;
    assert!(exit.code.is_some_and(|code| code != 0), "{arguments:?}: {:?}", exit.code);
    let lines: Vec<&str> = exit.errors.lines().collect();
    assert_eq!(lines.len(), 1, "{arguments:?}: {}", exit.errors);
    assert!(lines[0].starts_with("kv: ") && lines[0].contains(expected), "{}", lines[0]);
}

/// Checks a command line that clap rejects.
async fn assert_invalid(arguments: &[&str], expected: &str) {
    let exit = Program::start("kv", arguments).wait().await;
    assert!(exit.code == Some(2) && exit.errors.contains(expected), "{}", exit.errors);
}

/// Returns the required flags, followed by `more`.
fn flags<'a>(data: &'a Path, peer: &'a str, http: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let mut all = vec!["--name", "n1", "--data", text(data), "--peer", peer, "--http", http];
    all.extend(more);
    all
}

const FREE: &str = "127.0.0.1:0";

#[test]
fn invalid_flags_are_rejected() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let data = data.path();
        assert_invalid(&["--bogus"], "unexpected argument '--bogus' found").await;
        assert_invalid(&["--name", "n1"], "--data <DATA> --peer <PEER> --http <HTTP>").await;
        let both = ["--bootstrap", "--join", "127.0.0.1:1"];
        assert_invalid(&flags(data, FREE, FREE, &both), "cannot be used with").await;
        let runtime = ["--bootstrap", "--runtime", "glommio"];
        assert_invalid(
            &flags(data, FREE, FREE, &runtime),
            "[possible values: async-std, smol, tokio]",
        )
        .await;
        assert_rejected(&flags(data, FREE, FREE, &[]), "is empty: pass --bootstrap or --join")
            .await;
        let bootstrap = ["--bootstrap"];
        assert_rejected(&flags(data, "nonsense", FREE, &bootstrap), "cannot listen on nonsense")
            .await;
        assert_rejected(&flags(data, FREE, "nonsense", &bootstrap), "cannot listen on nonsense")
            .await;
        // No machine has this address, so the test could never open a port.
        assert_rejected(&flags(data, FREE, "192.0.2.1:80", &bootstrap), "set --token-file").await;
        let tokens = data.join("tokens");
        let with_tokens = ["--bootstrap", "--token-file", text(&tokens)];
        assert_rejected(&flags(data, FREE, FREE, &with_tokens), "No such file").await;
        std::fs::write(&tokens, "\n# a comment\n \n").unwrap();
        assert_rejected(&flags(data, FREE, FREE, &with_tokens), "contains no token").await;
        let file = flags(&tokens, FREE, FREE, &bootstrap);
        assert_rejected(&file, text(&tokens)).await;
        // The failed starts do not prevent a valid one.
        start("n1", data, &bootstrap).await;
    });
}

#[test]
fn port_or_directory_in_use_is_rejected() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let at = |name: &str| data.path().join(name);
        let server = start("n1", &at("n1"), &["--bootstrap"]).await;
        let bootstrap = ["--bootstrap"];
        let in_use = format!("cannot open the data directory {}", at("n1").display());
        assert_rejected(&flags(&at("n1"), FREE, FREE, &bootstrap), &in_use).await;
        assert_rejected(&flags(&at("n1"), &server.peer, FREE, &bootstrap), &in_use).await;
        for (peer, http, taken) in
            [(server.peer.as_str(), FREE, &server.peer), (FREE, server.http.as_str(), &server.http)]
        {
            let expected = format!("cannot listen on {taken}: Address already in use");
            assert_rejected(&flags(&at("n2"), peer, http, &bootstrap), &expected).await;
        }
    });
}

#[test]
fn flags_must_match_the_stored_state() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let at = |name: &str| data.path().join(name);
        let one = start("n1", &at("one"), &["--bootstrap"]).await;
        let mut two = start("n2", &at("two"), &["--join", &one.peer]).await;
        let other = start("m1", &at("other"), &["--bootstrap"]).await;
        let (peer, elsewhere) = (two.peer.clone(), other.peer.clone());
        // After it has joined, the server knows the members of the cluster.
        two.program.line("members: 2, voters: 2").await;
        two.program.kill().await;

        let data = at("two");
        let foreign = flags(&data, &peer, FREE, &["--join", &elsewhere]);
        assert_rejected(&foreign, "but no --join address does").await;
        let itself = flags(&data, &peer, FREE, &["--join", &peer]);
        assert_rejected(&itself, "but no --join address does").await;
        let founder = flags(&data, &peer, FREE, &["--bootstrap"]);
        assert_rejected(&founder, "which this server did not form").await;
        // Matching flags are accepted.
        start("n2", &data, &["--peer", &peer, "--join", &one.peer]).await;
        // The founder keeps its options when its name and its address change, also several times.
        let data = at("one");
        one.program.kill().await;
        for name in ["x", "y"] {
            let renamed = start(name, &data, &["--bootstrap"]).await;
            renamed.program.kill().await;
        }
    });
}

#[test]
fn join_with_wrong_secret_is_rejected() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let at = |name: &str| data.path().join(name);
        let (right, wrong, short) = (at("right"), at("wrong"), at("short"));
        std::fs::write(&right, "the secret of the cluster\n").unwrap();
        std::fs::write(&wrong, "the secret of another one\n").unwrap();
        std::fs::write(&short, "secret\n").unwrap();
        let one =
            start("n1", &at("n1"), &["--bootstrap", "--join-secret-file", text(&right)]).await;
        let join = ["--join", &one.peer, "--join-secret-file"];
        for (secret, expected) in [(&wrong, "the join secret"), (&short, "at least 16 bytes")] {
            let more = [&join[..], &[text(secret)]].concat();
            assert_rejected(
                &flags(&at("n2"), &ports::reserve_address().unwrap(), FREE, &more),
                expected,
            )
            .await;
        }
        start("n2", &at("n2"), &[&join[..], &[text(&right)]].concat()).await;
    });
}

#[test]
fn join_without_a_response_is_rejected() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let join = flags(data.path(), FREE, FREE, &["--join", "127.0.0.1:1"]);
        assert_rejected(&join, "no server responded at").await;
    });
}
