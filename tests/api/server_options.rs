//! Servers that are configured with `ServerOptions`, over TCP in virtual time.

use std::sync::Arc;

use futures::future::join_all;
use kontiki::http::{Server, ServerConfig, WitnessHandler};
use kontiki::runtime::sim::Sim;
use kontiki::witness::MemoryWitness;
use kontiki::{Chain, Node, StartError, WitnessStatus};
use kontiki_transport_tcp::ServerOptions;
use serde_json::{Value, json};

use crate::harness::Journal;
use crate::logs;
use crate::machines::{LIMIT, SECOND, run};

async fn start(sim: &Sim, n: u64, settings: Value) -> Result<Node<Journal>, StartError> {
    let options: ServerOptions = serde_json::from_value(settings).unwrap();
    options.apply(Node::builder(sim.process(n), Journal::default())).start().await
}

/// Returns the settings of server `n` of `count`.
fn member(n: u64, count: u64) -> Value {
    let address = |n: u64| format!("127.0.0.{n}:7001");
    let cluster = Vec::from_iter((1..=count).map(address));
    json!({ "data_dir": "data", "peer_listen": address(n), "cluster": cluster })
}

/// Returns the settings of a single server, with those of `more`.
fn single(mut more: Value) -> Value {
    more["data_dir"] = "data".into();
    more["single_server"] = true.into();
    more
}

#[test]
fn missing_setting_prevents_the_start() {
    for (missing, reason) in [
        ("cluster", "cluster must be set"),
        ("data_dir", "data_dir must be set"),
        ("peer_listen", "peer_listen must be set"),
    ] {
        run(|machines| async move {
            let mut settings = member(1, 3);
            settings.as_object_mut().unwrap().remove(missing);

            let error = start(&machines.sim, 1, settings).await.err().unwrap();
            assert!(error.to_string().contains(reason), "{error}");
        });
    }
}

#[test]
fn single_server_needs_a_directory_and_no_list() {
    run(|machines| async move {
        for (settings, reason) in [
            (json!({}), "data_dir must be set"),
            (json!({ "single_server": true }), "data_dir must be set"),
            (single(member(1, 3)), "cluster must be empty"),
        ] {
            let error = start(&machines.sim, 1, settings).await.err().unwrap();
            assert!(error.to_string().contains(reason), "{error}");
        }
    });
}

#[test]
fn only_the_application_can_select_memory() {
    assert!(serde_json::from_value::<ServerOptions>(json!({ "is_in_memory": true })).is_err());

    run(|machines| async move {
        let builder = Node::builder(machines.sim.process(1), Journal::default());
        let node = ServerOptions::in_memory().apply(builder).start().await.unwrap();
        assert_eq!(node.propose(&"a line".to_owned()).await, Ok(1));
    });
}

#[test]
fn exactly_once_is_an_option() {
    for exactly_once in [false, true] {
        let options = json!({ "exactly_once": exactly_once });
        let options: ServerOptions = serde_json::from_value(options).unwrap();
        let builder = options.apply(Node::builder(Sim::new(1).process(1), ()));
        drop(builder.configure(|config| assert_eq!(config.exactly_once, exactly_once)));
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn pair_uses_the_witness_at_a_url_with_its_token() {
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "\u{feff}secret\r\n").unwrap();
    run(|machines| async move {
        let (sim, config) = (&machines.sim, ServerConfig::default());
        let handler = Arc::new(WitnessHandler::new(MemoryWitness::default()).with_token("secret"));
        let _witness = Server::bind(sim.process(3), sim.process(3), "witness:80", handler, config)
            .await
            .unwrap();
        let nodes = join_all((1..=2).map(|n| {
            let mut settings = member(n, 2);
            settings["witness"] = "http://witness".into();
            settings["witness_token_file"] = token.path().to_str().into();
            start(sim, n, settings)
        }));
        let node = nodes.await.into_iter().map(Result::unwrap).collect::<Vec<_>>();
        let is_ready = |status: &kontiki::Status| status.witness == Some(WitnessStatus::Ready);
        node[0].raft().wait_until(LIMIT, is_ready).await.unwrap();
        sim.kill(2);
        machines.pause(10 * SECOND).await;
        assert_eq!(node[0].propose(&"alone".to_owned()).await, Ok(1));
    });
}

#[test]
fn invalid_witness_prevents_the_start() {
    let comment = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&comment, "#TODO\n").unwrap();

    for (settings, reason) in [
        (json!({ "witness": "" }), "`witness` is empty"),
        (json!({ "witness": "ftp://host" }), "must have the form http://HOST"),
        (json!({ "witness_token_file": "token" }), "needs a URL"),
        (json!({ "witness": "shared", "witness_token_file": "token" }), "needs a URL"),
        (json!({ "witness": "http://host", "witness_token_file": "missing" }), "missing: "),
        (json!({ "witness": "http://host", "witness_token_file": comment.path() }), "comment"),
    ] {
        run(|machines| async move {
            let error = start(&machines.sim, 1, single(settings)).await.err().unwrap();
            let text = Chain(&error).to_string();
            assert!(
                text.starts_with("cannot use the witness: ") && text.contains(reason),
                "{text}"
            );
        });
    }
}

#[cfg(feature = "slow-tests")]
#[test]
fn secret_file_and_name_are_options() {
    let files = [SECRET.to_owned(), format!("\u{feff}\r\n{SECRET}\r\n\r\n"), SECRET.repeat(2)];
    let files = files.map(|text| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        file
    });

    run(|machines| async move {
        let mut nodes = Vec::new();
        for (n, file) in (1..).zip(&files) {
            let mut settings = member(n, 2);
            settings["name"] = format!("n{n}").into();
            settings["secret_file"] = file.path().to_str().into();
            nodes.push(start(&machines.sim, n, settings).await.unwrap());
        }

        nodes[0].ready(LIMIT).await.unwrap();
        nodes[2].ready(LIMIT).await.unwrap_err();
        let membership = nodes[0].status().membership;
        let mut names = Vec::from_iter(membership.members().map(|member| &member.name));
        names.sort();
        assert_eq!(names, ["n1", "n2"]);
    });
}

#[test]
fn invalid_protection_prevents_the_start() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, SECRET).unwrap();

    for (settings, reason) in [
        (json!({ "secret_file": "missing" }), "missing: "),
        (json!({ "tls": "certs" }), "must be set together"),
        (json!({ "tls_cluster": "flags" }), "must be set together"),
        (json!({ "tls": "missing", "tls_cluster": "flags" }), "missing"),
        (json!({ "tls": "c", "tls_cluster": "flags", "secret_file": secret.path() }), "either"),
    ] {
        run(|machines| async move {
            let error = start(&machines.sim, 1, single(settings)).await.err().unwrap();
            let text = Chain(&error).to_string();
            assert!(text.contains(reason), "{text}");
        });
    }
}

#[test]
fn marker_file_is_an_option() {
    run(|machines| async move {
        let guarded = single(json!({ "require_marker_file": "mounted" }));
        for (settings, reason) in [
            (guarded.clone(), "mounted is missing"),
            (single(json!({ "require_marker_file": "" })), "must name a file"),
        ] {
            let error = start(&machines.sim, 1, settings).await.err().unwrap();
            let text = Chain(&error).to_string();
            assert!(text.contains(reason), "{text}");
        }

        machines.write_files(1, "data", vec![("mounted".to_owned(), Vec::new())]).await;
        start(&machines.sim, 1, guarded).await.unwrap();
    });
}

/// The others connect while a server listens, but its node does not run yet, or not any more.
#[cfg(feature = "slow-tests")]
#[test]
fn rolling_restart_logs_no_warning() {
    logs::install();
    run(|machines| async move {
        let sim = &machines.sim;
        let start = async |n| {
            sim.process(n).files("data/log").set_slowness(100);
            let node = start(sim, n, member(n, 3)).await.unwrap();
            node.ready(LIMIT).await.unwrap();
            node
        };
        let mut nodes = join_all((1..=3).map(start)).await;
        logs::take_lines();
        for n in [1, 2, 3, 1, 2, 3] {
            nodes[0].propose(&"a line".to_owned()).await.unwrap();
            nodes.remove(0).shutdown().await.unwrap();
            nodes.push(start(n).await);
            machines.pause(5 * SECOND).await;
        }
        let lines = logs::take_lines();
        assert!(lines.contains("no node is running") && !lines.contains("WARN"), "{lines}");
    });
}

const SECRET: &str = "the secret of the servers";
