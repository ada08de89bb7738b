//! Options that change the requests of the CLI.

use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, mpsc};

use http::{Request, Response};
use kontiki::http::{Body, Handler, Server, ServerConfig};
use kontiki::runtime::{BoxFuture, Net, Smol};
use kontiki::tls::Tls;

use super::{command, first_lines, run};

/// Reports each request as a line with its method, URI, body, token and login, and rejects it.
struct Recorder(mpsc::Sender<String>);

impl Handler for Recorder {
    fn handle<'a: 'b, 'b>(&'a self, request: Request<Body>) -> BoxFuture<'b, Response<Body>> {
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let body = body.collect(1 << 20).await.unwrap();
            let body = String::from_utf8_lossy(&body);
            let header = |name| head.headers.get(name).map_or("", |it| it.to_str().unwrap());
            let credentials = format!("{} {}", header("x-nomad-token"), header("authorization"));
            self.0.send(format!("{} {} {body} {credentials}", head.method, head.uri)).unwrap();

            Response::builder().status(500).body(Body::empty()).unwrap()
        })
    }
}

pub(super) fn serve(net: Arc<dyn Net>) -> (Server, mpsc::Receiver<String>) {
    let (sender, requests) = mpsc::channel();
    let handler = Arc::new(Recorder(sender));
    let runtime = Arc::new(Smol::new());
    let server = Server::bind(runtime, net, "127.0.0.1:0", handler, ServerConfig::default());
    (smol::block_on(server).unwrap(), requests)
}

#[track_caller]
fn assert_first_request(arguments: &str, parts: &[&str]) {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("backup"), "").unwrap();
    let (server, requests) = serve(Arc::new(Smol::new()));
    let arguments = format!("{arguments} --address=http://{}", server.local_address());

    let result = run(directory.path(), &arguments);
    let Ok(request) = requests.try_recv() else { panic!("{arguments}: {result:?}") };
    assert!(parts.iter().all(|part| request.contains(part)), "{arguments}: {request}");
}

#[test]
fn commands_for_one_group_use_the_connection_options() {
    for command in [
        "operator api /v1/status/leader",
        "operator autopilot get-config",
        "operator autopilot health",
        "operator autopilot set-config",
        "operator raft add-witness",
        "operator raft list-peers",
        "operator raft remove-peer --peer-id=a",
        "operator raft remove-witness",
        "operator raft transfer-leadership --peer-id=a",
        "operator snapshot restore backup",
        "operator snapshot save file",
        "server members",
        "status",
        "versions",
    ] {
        let arguments = format!("{command} --region=north --token=secret --group=7");
        assert_first_request(&arguments, &["region=north", "secret", "group=7"]);
    }
}

#[test]
fn commands_for_a_whole_server_use_the_connection_options() {
    for command in
        ["groups", "groups create 7 empty", "groups place 7 one", "groups remove 7", "may-stop"]
    {
        let arguments = format!("{command} --region=north --token=secret");
        assert_first_request(&arguments, &["region=north", "secret"]);
    }
}

#[test]
fn options_become_query_parameters() {
    for (arguments, expected) in [
        ("may-stop", "/may-stop?wait=0ms "),
        ("may-stop --wait=1h", "/may-stop?wait=10000ms "),
        (&format!("may-stop --server={ID}"), &format!("/may-stop-server?server={ID}&")),
        ("operator raft list-peers", "/configuration "),
        ("operator raft list-peers --stale", "/configuration?stale= "),
        ("operator raft remove-peer --peer-address=a", "DELETE /v1/operator/raft/peer?address=a "),
        ("operator raft remove-peer --peer-id=a", "DELETE /v1/operator/raft/peer?id=a "),
        ("operator raft transfer-leadership --peer-address=a", "/transfer-leadership?address=a "),
        ("operator raft transfer-leadership --peer-id=a", "/transfer-leadership?id=a "),
        ("operator snapshot save", "/snapshot "),
        ("operator snapshot save --stale", "/snapshot?stale= "),
    ] {
        assert_first_request(arguments, &[expected]);
    }
}

#[test]
fn standard_input_is_sent_only_where_a_request_has_a_body() {
    let directory = tempfile::tempdir().unwrap();
    let input = directory.path().join("input");
    fs::write(&input, "content").unwrap();
    let (server, requests) = serve(Arc::new(Smol::new()));

    for (arguments, expected) in [
        ("operator api /a", "GET /a"),
        ("operator api -X DELETE /a", "DELETE /a"),
        ("operator api -X=PUT /a", "PUT /a content"),
        ("operator snapshot restore -", "PUT /v1/operator/snapshot content"),
    ] {
        let arguments = format!("{arguments} --address=http://{}", server.local_address());
        let mut command = command(directory.path(), &arguments);
        command.stdin(File::open(&input).unwrap()).output().unwrap();
        assert_eq!(requests.try_recv().unwrap().trim_end(), expected);
    }
}

#[test]
fn api_reports_an_error_status_and_fails_only_on_request() {
    let (server, _requests) = serve(Arc::new(Smol::new()));
    for (option, code) in [("", 0), ("-fail", 1)] {
        let arguments =
            format!("operator api {option} /a -address=http://{}", server.local_address());
        let output = command(Path::new("."), &arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(code));
        assert_eq!(output.stderr, b"kontiki: Unexpected response code: 500\n");
    }
}

#[test]
fn witness_options_select_the_membership_change() {
    let remove = "operator raft remove-witness";
    assert_first_request("operator raft add-witness", &["AddWitness"]);
    assert_first_request(remove, &["RemoveWitness"]);
    assert_first_request(&format!("{remove} --with-peer={ID}"), &["RemoveWithWitness", ID]);
    assert_first_request(&format!("{remove} --promote={ID}"), &["ReplaceWitness", ID]);
}

#[test]
fn watch_repeats_the_request_after_an_error() {
    let (server, requests) = serve(Arc::new(Smol::new()));
    let arguments = format!("status --watch --address=http://{}", server.local_address());

    // An empty line separates the reports.
    let lines = first_lines(Path::new("."), &arguments, 3);
    assert!(requests.try_iter().count() >= 2, "{lines:?}");
}

#[test]
fn development_certificate_is_trusted_only_for_its_hosts() {
    for (hosts, is_trusted) in [("localhost", false), ("localhost,127.0.0.1", true)] {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        run(directory, &format!("dev-certs certs n1 --cluster=flags --hosts={hosts}")).unwrap();
        let tls = Tls::new("flags", directory.join("certs/n1"));
        let (server, requests) = serve(tls.wrap_for_clients(Arc::new(Smol::new())).unwrap());

        let address = format!("--address=https://{}", server.local_address());
        let result = run(directory, &format!("status --ca-cert=certs/ca.crt {address}"));
        assert_eq!(requests.try_recv().is_ok(), is_trusted, "{result:?}");
    }
}

const ID: &str = "adc3370f-37e2-4a1e-bd6c-6deee3d8f5a7";
