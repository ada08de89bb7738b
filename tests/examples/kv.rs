use std::path::Path;
use std::sync::Arc;

use futures_rustls::client::TlsStream;
use futures_rustls::pki_types::pem::PemObject as _;
use futures_rustls::pki_types::{CertificateDer, ServerName};
use futures_rustls::rustls::crypto::ring;
use futures_rustls::rustls::{ClientConfig, RootCertStore};
use kontiki::http::{ServerConfig, WitnessHandler};
use kontiki::runtime::Smol;
use kontiki::witness::MemoryWitness;
use smol::net::TcpStream;

use crate::certificates::Authority;
use crate::{
    Program, get, is_unavailable, ports, remove, repeat, request, request_on, text, with_timeout,
};

/// A server in a separate process.
pub(crate) struct Server {
    pub(crate) program: Program,
    pub(crate) http: String,
    pub(crate) peer: String,
}

/// Starts a server with a free HTTP port. The peer address is the one in `more`, or else a reserved
/// one, so that the server can be restarted at the same address.
pub(crate) async fn start(name: &str, data: &Path, more: &[&str]) -> Server {
    let mut arguments = vec!["--name", name, "--data", text(data), "--http", "127.0.0.1:0"];
    let own = ports::reserve_address().unwrap();
    if !more.contains(&"--peer") {
        arguments.extend(["--peer", &own]);
    }
    arguments.extend(more);
    let mut program = Program::start("kv", &arguments);
    let ready = program.line("HTTP on ").await;
    let (_, addresses) = ready.split_once("HTTP on ").unwrap();
    let (http, peer) = addresses.split_once(", peers on ").unwrap();
    Server { http: http.to_owned(), peer: peer.to_owned(), program }
}

#[test]
fn processes_on_three_runtimes_form_one_cluster() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let at = |name: &str| data.path().join(name);
        let mut n1 = start("n1", &at("n1"), &["--bootstrap"]).await;
        let join = n1.peer.clone();
        let n2 = start("n2", &at("n2"), &["--join", &join, "--runtime", "tokio"]).await;
        let joins = format!("127.0.0.1:1,{}", n2.peer);
        let n3 = start("n3", &at("n3"), &["--join", &joins, "--runtime", "async-std"]).await;
        n1.program.line("members: 3, voters: 3").await;

        let most: Vec<u8> = (0..1 << 20).map(|n: u32| n.to_le_bytes()[0]).collect();
        for (writer, reader) in [(&n1, &n2), (&n2, &n3), (&n3, &n1)] {
            repeat(&writer.http, "PUT", "/kv/%ff%00", &most).await;
            let (status, head, body) = get(&reader.http, "/kv/%ff%00").await;
            assert!(status == 200 && head.contains("\r\nx-kv-index: "), "{head}");
            assert!(body == most);
        }
        let mut over = most.clone();
        over.push(0);
        assert_eq!(request(&n2.http, "PUT", "/kv/over", &over).await.0, 413);
        let configuration = get(&n3.http, "/v1/operator/raft/configuration").await;
        let members = String::from_utf8(configuration.2).unwrap();
        for name in ["n1.global", "n2.global", "n3.global"] {
            assert!(members.contains(name), "{members}");
        }

        // Two of three servers continue. The third catches up after its restart.
        n1.program.kill().await;
        repeat(&n2.http, "PUT", "/kv/a", b"without n1").await;
        let known = ["--peer", &n1.peer];
        let n1 = start("n1", &at("n1"), &known).await;
        assert_eq!(get(&n1.http, "/kv/a").await.2, b"without n1");
    });
}

#[test]
fn restart_keeps_data_with_or_without_bootstrap() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let first = start("n1", data.path(), &["--bootstrap", "--region", "north"]).await;
        repeat(&first.http, "PUT", "/kv/a", b"kept").await;
        let peer = first.peer.clone();
        first.program.kill().await;
        for more in [&["--peer", &peer][..], &["--peer", &peer, "--bootstrap"]] {
            let again = start("n1", data.path(), more).await;
            assert_eq!(get(&again.http, "/kv/a").await.2, b"kept");
            again.program.kill().await;
        }
    });
}

#[test]
fn first_server_of_a_list_forms_no_second_cluster_after_the_loss_of_its_disk() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let peers = [(); 3].map(|()| ports::reserve_address().unwrap());
        let (list, at) = (peers.join(","), |n: usize| data.path().join(n.to_string()));
        let member = async |n: usize| {
            let more = ["--peer", &peers[n], "--cluster", &list];
            start(&format!("n{n}"), &at(n), &more).await
        };
        let (first, mut second, _third) = (member(0).await, member(1).await, member(2).await);
        second.program.line("members: 3, voters: 3").await;
        repeat(&first.http, "PUT", "/kv/a", b"kept").await;
        first.program.kill().await;
        std::fs::remove_dir_all(at(0)).unwrap();
        let mut first = member(0).await;
        first.program.line("has no data").await;
        remove(&second.http, "Address", &peers[0]).await;
        first.program.line("members: 3, voters: 3").await;
        assert_eq!(repeat(&first.http, "GET", "/kv/a", b"").await, b"kept");
    });
}

#[test]
fn pair_sends_the_token_of_its_witness_and_prints_its_status() {
    with_timeout(async {
        let (data, runtime) = (tempfile::tempdir().unwrap(), Arc::new(Smol::new()));
        let at = |name: &str| data.path().join(name);
        let handler = Arc::new(WitnessHandler::new(MemoryWitness::new()).with_token("secret"));
        let config = ServerConfig::default();
        let store =
            kontiki::http::Server::bind(runtime.clone(), runtime, "127.0.0.1:0", handler, config);
        let (store, token) = (store.await.unwrap(), at("token"));
        std::fs::write(&token, "secret\n").unwrap();
        let url = format!("http://{}", store.local_address());
        let witness = ["--witness", &url, "--witness-token-file", text(&token)];
        let mut n1 = start("n1", &at("n1"), &[&witness[..], &["--bootstrap"]].concat()).await;
        let n2 = start("n2", &at("n2"), &[&witness[..], &["--join", &n1.peer]].concat()).await;
        n1.program.line("the witness is ready").await;
        n2.program.kill().await;
        n1.program.line("alone").await;
    });
}

#[test]
fn token_file_enables_acls() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let tokens = data.path().join("tokens");
        std::fs::write(&tokens, "secret\n\nother\n").unwrap();
        let more = ["--bootstrap", "--token-file", text(&tokens), "--region", "north"];
        let more = [&more[..], &["--peer", "127.0.0.1:0"]].concat();
        let server = start("n1", &data.path().join("n1"), &more).await;
        let path = "/v1/operator/raft/configuration";
        assert_eq!(get(&server.http, path).await.0, 403);
        assert_eq!(get(&server.http, "/v1/status/leader?region=north").await.0, 200);
        assert_eq!(get(&server.http, "/v1/status/leader?region=global").await.0, 500);
        for token in ["X-Nomad-Token: other", "Authorization: Bearer secret"] {
            let path = format!("{path} HTTP/1.1\r\n{token}\r\nX:");
            assert_eq!(get(&server.http, &path).await.0, 200);
        }
    });
}

#[test]
fn removed_server_prints_instructions() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let n1 = start("n1", &data.path().join("n1"), &["--bootstrap"]).await;
        let own = data.path().join("n2");
        let mut n2 = start("n2", &own, &["--join", &n1.peer]).await;
        n2.program.line("members: 2, voters: 2").await;
        remove(&n1.http, "Address", &n2.peer).await;
        let advice = "run `kontiki data reset`, and join again as a new server";
        n2.program.line(advice).await;
        let (status, _, body) = request(&n2.http, "PUT", "/kv/a", b"lost").await;
        let body = String::from_utf8(body).unwrap();
        assert_eq!(status, 503);
        assert!(body.contains(advice) && body.contains(r#""outcome":"not_applied""#), "{body}");
        let peer = n2.peer.clone();
        n2.program.kill().await;
        let mut again = start("n2", &own, &["--join", &n1.peer, "--peer", &peer]).await;
        let exit = again.program.wait().await;
        assert_eq!(exit.code, Some(1));
        assert!(exit.errors.contains(advice), "{}", exit.errors);
    });
}

#[test]
fn server_that_autopilot_removed_joins_again() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let at = |name: &str| data.path().join(name);
        let n1 = start("n1", &at("n1"), &["--bootstrap"]).await;
        let mut n2 = start("n2", &at("n2"), &["--join", &n1.peer]).await;
        let n3 = start("n3", &at("n3"), &["--join", &n1.peer]).await;
        n2.program.line("members: 3, voters: 3").await;
        repeat(&n3.http, "PUT", "/kv/a", b"kept").await;
        let settings = br#"{"CleanupDeadServers":true,"DeadServerTimeout":"5s","MinQuorum":2}"#;
        let path = "/v1/operator/autopilot/configuration";
        repeat(&n2.http, "PUT", path, settings).await;
        let peer = n1.peer.clone();
        n1.program.kill().await;
        n2.program.line("members: 2, voters: 2").await;

        let mut n1 = start("n1", &at("n1"), &["--peer", &peer]).await;
        n1.program.line("because it had not responded").await;
        let ready = n1.program.line("HTTP on ").await;
        let (_, http) = ready.split_once("HTTP on ").unwrap();
        let (http, _) = http.split_once(",").unwrap();
        n2.program.line("members: 3, voters: 3").await;
        let (status, _, body) = get(http, "/kv/a").await;
        assert_eq!((status, &body[..]), (200, &b"kept"[..]));
    });
}

/// The server without a certificate of the cluster cannot join.
#[test]
fn tls_protects_both_ports() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let at = |name: &str| data.path().join(name);
        let authority = issue_certificates(data.path());
        let tls = at("n1-tls");
        let mut n1 = start("n1", &at("n1"), &["--bootstrap", "--tls", text(&tls)]).await;
        let (tls, join) = (at("n2-tls"), n1.peer.clone());
        let n2 = start("n2", &at("n2"), &["--join", &join, "--tls", text(&tls), "--https"]).await;
        n1.program.line("members: 2, voters: 2").await;
        let path = "/v1/operator/raft/configuration";
        let (status, _, body) = loop {
            let connection = https(&n2.http, &authority.certificate()).await;
            let response = request_on(connection, "GET", path, b"").await;
            if !is_unavailable(&response) {
                break response;
            }
        };
        assert!(
            status == 200 && String::from_utf8_lossy(&body).contains("n1.global"),
            "{}",
            String::from_utf8_lossy(&body)
        );

        // A server without TLS cannot join.
        let data = at("n3");
        let arguments = ["--name", "n3", "--peer", "127.0.0.1:0", "--http", "127.0.0.1:0"];
        let arguments = [&arguments[..], &["--data", text(&data), "--join", &join]].concat();
        let ended = Program::start("kv", &arguments).wait().await;
        assert!(ended.errors.contains("their secret or certificates"), "{}", ended.errors);
    });
}

/// The first name is the address, as in a cluster whose servers have no configured names.
#[test]
fn tls_can_be_enabled_in_an_existing_cluster() {
    with_timeout(async {
        let data = tempfile::tempdir().unwrap();
        let at = |name: &str| data.path().join(name);
        issue_certificates(data.path());
        let addresses = [(); 2].map(|()| ports::reserve_address().unwrap());
        let [first, second] = &addresses;
        let mut n1 = start(first, &at("n1"), &["--peer", first, "--bootstrap"]).await;
        let n2 = start(second, &at("n2"), &["--peer", second, "--join", first]).await;
        n1.program.line("members: 2, voters: 2").await;
        n1.program.kill().await;
        n2.program.kill().await;
        let restart = async |name: &str, peer: &str| {
            let tls = at(&format!("{name}-tls"));
            start(name, &at(name), &["--peer", peer, "--tls", text(&tls)]).await
        };
        let (n1, _n2) = futures::future::join(restart("n1", first), restart("n2", second)).await;
        repeat(&n1.http, "PUT", "/kv/a", b"encrypted").await;
    });
}

/// Creates the directories `n1-tls` and `n2-tls`.
fn issue_certificates(directory: &Path) -> Authority {
    let authority = Authority::new("a test").unwrap();
    for name in ["n1", "n2"] {
        let names = vec![format!("{name}.kv"), "127.0.0.1".into()];
        authority.issue(&directory.join(format!("{name}-tls")), names, 2099).unwrap();
    }
    authority
}

/// Connects as a client that trusts one authority and has no certificate.
async fn https(address: &str, authority: &str) -> TlsStream<TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap()).unwrap();
    #[expect(deprecated, reason = "the library uses it, too")]
    let provider = Arc::new(ring::default_provider());
    let config =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = config.unwrap().with_root_certificates(roots).with_no_client_auth();
    let host = ServerName::try_from("127.0.0.1").unwrap();
    let stream = TcpStream::connect(address).await.unwrap();
    futures_rustls::TlsConnector::from(Arc::new(config)).connect(host, stream).await.unwrap()
}
