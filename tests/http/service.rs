//! The HTTP service of a node, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all, pending};
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::host::{Host, Kind};
use kontiki::http::Client;
use kontiki::operator::TokenList;
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{Net as _, Runtime as _};
use kontiki::service::{HttpError, HttpResult, HttpService, Request, Response, json, read_json};
use kontiki::{Builder, CommandId, GroupId, LogId, Node, State, StopReason};
use kontiki_transport_http::Http;
use kontiki_transport_tcp::Tcp;

mod event_stream;
mod options;

#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
struct Sum(u64);

impl State for Sum {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, _: LogId, number: u64) -> u64 {
        assert_ne!(number, 13, "planted");
        self.0 += number;
        self.0
    }
}

async fn routes(node: Node<Sum>, request: Request) -> HttpResult {
    match (request.method().as_str(), request.uri().path()) {
        ("GET", "/sum") => json(&node.read(|sum| sum.0).await?),
        ("POST", "/sum") => json(&node.propose(&read_json(request).await?).await?),
        ("POST", "/session") => json(&node.register_session().await?),
        ("POST", "/once") => {
            json(&node.propose_once(read_json::<CommandId>(request).await?, &1).await?)
        }
        (_, "/poll") => json(&node.wait_until(30 * SECOND, |_| None::<()>).await?),
        ("POST", "/slow") => {
            let _ = node.wait_until(SECOND, |_| None::<()>).await;
            json(&node.propose(&1).await?)
        }
        ("GET", "/text") => Ok(Response::new("<html>".into())),
        ("GET", "/ui/") => Ok(Response::new("the page of the application".into())),
        ("GET", "/error") => Err("planted".into()),
        (_, "/hang") => pending().await,
        (_, "/panic") => panic!("planted"),
        _ => Err(HttpError::not_found()),
    }
}

fn in_sim<F: Future<Output = ()> + Send + 'static>(test: impl FnOnce(Sim) -> F) {
    let sim = Sim::new(1);
    sim.run_until(3_600 * SECOND, test(sim.clone())).unwrap();
}

fn builder(sim: &Sim, n: u64) -> Builder<Node<Sum>> {
    let tcp = Tcp::listen(format!("host-{n}:1"));
    Node::builder(sim.process(n), Sum::default()).in_memory().transport(tcp).exactly_once()
}

async fn single(sim: &Sim) -> (Node<Sum>, HttpService) {
    let node = builder(sim, 1).single_server().start().await.unwrap();
    let service = node.http_service("host-1:80").routes(routes).prometheus(|| "up 1\n".to_owned());
    (node, service.operator_api(TokenList::single("secret")).bind().await.unwrap())
}

/// Sends a request such as `GET /sum` to server `n`. Returns the status and the body.
async fn send(sim: &Sim, n: u64, line: &str, body: &str) -> (u16, String) {
    let (method, path) = line.split_once(' ').unwrap();
    let (path, token) = path.split_once('#').unwrap_or((path, ""));
    let request = http::Request::builder().method(method).uri(path).header("x-nomad-token", token);
    let (client, request) =
        (Client::new(sim.process(0), sim.process(0)), request.body(body.to_owned().into()));
    let response = client.send(&format!("host-{n}:80"), request.unwrap(), 1 << 20).await.unwrap();
    (response.status().as_u16(), String::from_utf8_lossy(response.body()).trim().to_owned())
}

async fn pause(sim: &Sim, time: Duration) {
    sim.process(0).timer(sim.process(0).now() + time).await;
}

#[test]
fn one_port_serves_routes_operators_and_probes() {
    in_sim(async |sim| {
        let _running = single(&sim).await;
        let long = " ".repeat((1 << 20) + 1);
        for (line, body, status, text) in [
            ("POST /sum", "5\r\n", 200, "5"),
            ("GET /sum", "", 200, "5"),
            ("POST /sum", "five", 400, "the body is invalid: expected ident"),
            ("POST /sum", &long, 413, "longer than the limit"),
            ("GET /v1/other", "", 404, "not found"),
            ("GET /panic", "", 500, "internal error"),
            ("GET /live", "", 200, "live"),
            ("GET /ready", "", 200, "ready"),
            ("GET /metrics", "", 200, "up 1"),
            ("GET /ui/raft", "", 200, "<title>"),
            ("GET /ui", "", 307, ""),
            ("GET /ui/", "", 200, "the page of the application"),
            ("GET /v1/operator/raft/configuration", "", 403, "Permission denied"),
            ("GET /v1/operator/raft/configuration#secret", "", 200, "host-1:1"),
        ] {
            let response = send(&sim, 1, line, body).await;
            assert!(response.0 == status && response.1.contains(text), "{line}: {response:?}");
        }
    });
}

#[test]
fn server_without_a_cluster_has_probes_but_no_operator_api_by_default() {
    in_sim(async |sim| {
        let node = builder(&sim, 1).cluster(["host-1:1", "host-2:1"]).start().await.unwrap();
        let _service = node.http_service("host-1:80").routes(routes).bind().await.unwrap();
        for (line, status) in [
            ("GET /live", 200),
            ("GET /ready", 503),
            ("POST /sum", 503),
            ("GET /ui/raft", 404),
            ("GET /ui", 404),
            ("GET /v1/status/peers", 404),
        ] {
            assert_eq!(send(&sim, 1, line, "1").await.0, status, "{line}");
        }
        let error = node.http_service("host-1:80").bind().await.unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse);
        assert!(error.to_string().starts_with("cannot listen on host-1:80: "), "{error}");
    });
}

/// Sends a request line and headers to a port of server 1, and returns the whole response.
async fn exchange(sim: &Sim, port: u16, line: &str, headers: &str, body: &str) -> String {
    let mut stream = sim.process(0).dial(&format!("host-1:{port}")).await.unwrap();
    let headers = headers.replace(';', "\r\n");
    let request = format!("{line} HTTP/1.1\r\nconnection: close\r\n{headers}\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[test]
fn responses_suit_browsers_and_follow_the_standard() {
    in_sim(async |sim| {
        let (node, _default) = single(&sim).await;
        let open = node.http_service("host-1:81").routes(routes).allow_cross_site();
        let _open = open.bind().await.unwrap();
        let large = "host: h;expect: 100-continue;content-length: 900000000;";
        for (port, line, headers, status, text) in [
            (80, "GET /text", "host: h;", 200, "content-type: text/plain"),
            (80, "GET /text", "host: h;", 200, "x-content-type-options: nosniff"),
            (80, "HEAD /text", "host: h;", 200, "content-length: 6"),
            (80, "HEAD /ui/raft", "host: h;", 200, "text/html"),
            (80, "GET /text", "", 400, "Host is missing"),
            (81, "GET /text", "", 400, "Host is missing"),
            (80, "POST /sum", "host: h;content-length: 1;", 408, ""),
            (80, "POST /sum", large, 413, ""),
            (80, "POST /session", "host: h;sec-fetch-site: cross-site;", 403, "other sites"),
            (80, "POST /session", "host: h;origin: http://other;", 403, "other sites"),
            (80, "POST /session", "host: h;origin: http://h;", 200, ""),
            (80, "POST /session", "host: h;", 200, ""),
            (80, "GET /sum", "host: h;sec-fetch-site: cross-site;", 200, ""),
            (81, "POST /session", "host: h;sec-fetch-site: cross-site;", 200, "application/json"),
        ] {
            let response = exchange(&sim, port, line, headers, "").await;
            let has_status = response.starts_with(&format!("HTTP/1.1 {status}"));
            assert!(has_status && response.contains(text), "{line} {headers}: {response}");
        }
    });
}

#[test]
fn only_errors_of_commands_have_an_outcome() {
    in_sim(async |sim| {
        let (node, _service) = single(&sim).await;
        let send = async |line| exchange(&sim, 80, line, "host: h;content-length: 2;", "13").await;
        assert!(send("POST /sum").await.contains("kontiki-outcome: unknown"));
        node.raft().stopped().await;
        assert!(send("POST /sum").await.contains("kontiki-outcome: not-applied"));
        let read = send("GET /sum").await;
        assert!(read.contains(" 503 ") && !read.contains("kontiki-outcome"), "{read}");
    });
}

#[test]
fn text_of_a_panic_or_an_error_needs_a_token() {
    let log = crate::warnings::during(|| {
        in_sim(async |sim| {
            let _running = single(&sim).await;
            for (line, kind) in [
                ("GET /error", "the request failed"),
                ("GET /panic", "internal error"),
                // This command stops the node.
                ("POST /sum", "the state machine failed"),
                ("POST /sum", "the state machine failed"),
                ("GET /sum", "the state machine failed"),
                ("GET /poll", "the state machine failed"),
                ("GET /live", "the state machine failed"),
                ("GET /ready", "the state machine failed"),
                ("GET /v1/agent/health", "the state machine failed"),
                ("GET /v1/operator/snapshot", "the state machine failed"),
                ("GET /v1/status/leader", "the state machine failed"),
            ] {
                let (_, text) = send(&sim, 1, line, "13").await;
                assert!(text.contains(kind) && !text.contains("planted"), "{line}: {text}");
            }

            let (_, status) = send(&sim, 1, "GET /v1/kontiki/status#secret", "").await;
            assert!(status.contains("planted"), "{status}");
        });
    });
    assert!(log.contains(r#"a request has failed error="planted""#), "{log}");
}

#[test]
fn mistakes_with_sessions_are_errors_of_the_client() {
    in_sim(async |sim| {
        let _running = single(&sim).await;
        let (_, session) = send(&sim, 1, "POST /session", "").await;
        let unknown = r#""11111111-2222-4333-8444-555555555555""#;
        for (session, number, status) in [
            (&*session, 1, 200),
            (&session, 1, 200),
            (&session, 0, 400),
            (unknown, 1, 410),
            ("\"x\"", 1, 400),
        ] {
            let id = format!(r#"{{"session":{session},"number":{number}}}"#);
            assert_eq!(send(&sim, 1, "POST /once", &id).await.0, status, "{id}");
        }
        assert_eq!(send(&sim, 1, "GET /sum", "").await.1, "1");
    });
}

#[test]
fn shutdown_completes_writes_and_does_not_wait_for_long_polls() {
    in_sim(async |sim| {
        let (_node, service) = single(&sim).await;
        let began = sim.elapsed();
        let late = async |line| {
            pause(&sim, SECOND / 2).await;
            send(&sim, 1, line, "1").await
        };
        let early = join_all(["POST /slow", "GET /poll"].map(|line| send(&sim, 1, line, "")));
        let requests = join(early, join_all(["POST /sum", "GET /ready", "GET /live"].map(late)));
        let (stopped, (early, late)) =
            join(service.run_until(pause(&sim, SECOND / 10)), requests).await;
        stopped.unwrap();
        let statuses = Vec::from_iter(early.iter().chain(&late).map(|response| response.0));
        assert_eq!(statuses, [200, 503, 503, 503, 200], "{early:?} {late:?}");
        assert!(sim.elapsed() - began < 3 * SECOND / 2, "{:?}", sim.elapsed() - began);
    });
}

#[test]
fn request_that_never_ends_delays_the_shutdown_by_the_drain_timeouts() {
    in_sim(async |sim| {
        let (node, service) = single(&sim).await;
        let (began, client) = (sim.elapsed(), sim.clone());
        sim.process(0)
            .spawn(Box::pin(async move { drop(send(&client, 1, "POST /hang", "").await) }));
        service.run_until(pause(&sim, SECOND)).await.unwrap();
        assert_eq!((sim.elapsed() - began).as_secs(), 5);
        assert!(node.status().stop_reason.is_some());
    });
}

#[test]
fn failure_of_the_node_ends_the_service_with_its_reason() {
    in_sim(async |sim| {
        let (_node, service) = single(&sim).await;
        let (stopped, response) =
            join(service.run_until(pending::<()>()), send(&sim, 1, "POST /sum", "13")).await;
        assert!(matches!(stopped, Err(StopReason::StateMachine(_))), "{stopped:?}");
        assert_eq!(response.0, 500);
    });
}

/// The leader needs its port until another server leads.
#[test]
fn mounted_transport_transfers_the_leadership_during_the_shutdown() {
    in_sim(async |sim| {
        let mut servers = Vec::new();
        for n in 1..=3 {
            let http = Http::new("a secret of the servers").advertise(format!("host-{n}:80"));
            let (peers, all) = (http.handler(), (1..=3).map(|n| format!("host-{n}:80")));
            let node = builder(&sim, n).transport(http).cluster(all).start().await.unwrap();
            let service = node.http_service(format!("host-{n}:80")).mount("/raft", peers);
            servers.push((node, service.bind().await.unwrap()));
        }
        pause(&sim, 20 * SECOND).await;
        let leader = servers.iter().position(|(node, _)| node.status().can_serve).unwrap();
        let began = sim.elapsed();
        servers.remove(leader).1.shutdown().await.unwrap();
        assert_eq!(servers[0].0.propose(&1).await, Ok(1));
        assert!(sim.elapsed() - began < SECOND / 2, "{:?}", sim.elapsed() - began);
    });
}

#[test]
fn service_of_a_host_covers_its_groups() {
    in_sim(async |sim| {
        let host = Host::builder(sim.process(1)).in_memory().transport(Tcp::listen("host-1:1"));
        let host = host.single_server().kind(Kind::new("sum", |_| Sum::default()));
        let host = host.start().await.unwrap();
        host.ready(60 * SECOND).await.unwrap();
        host.create(GroupId(7), "sum").await.unwrap();
        let service = host.http_service("host-1:80").operator_api(TokenList::new(["secret"]));
        let service =
            service.routes(async |host, request| routes(host.node(GroupId(7))?, request).await);
        let service = service.bind().await.unwrap();
        assert_eq!(send(&sim, 1, "POST /sum", "2").await, (200, "2".to_owned()));
        assert!(send(&sim, 1, "GET /v1/kontiki/groups#secret", "").await.1.contains("\"sum\""));
        let group = host.group(GroupId(7)).unwrap();
        service.shutdown().await.unwrap();
        assert!(group.status().stop_reason.is_some());
    });
}

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn refusals_before_the_routes_cause_one_warning() {
    let log = crate::warnings::during(|| {
        in_sim(|sim| async move {
            let _running = single(&sim).await;
            for _ in 0..3 {
                let response = exchange(&sim, 80, "POST /", "", "").await;
                assert!(response.contains("kontiki-outcome: not-applied"), "{response}");
            }
        });
    });
    assert_eq!(log.matches("rejected an HTTP request").count(), 1, "{log}");
}

#[test]
fn future_of_a_route_is_dropped_when_its_client_disconnects() {
    in_sim(|sim| async move {
        let (node, _service) = single(&sim).await;
        let futures = Arc::new(());
        let counter = Arc::downgrade(&futures);
        let waiting = node.http_service("host-1:81").routes(move |_, request| {
            let counted = counter.upgrade();
            async move {
                let _counted = counted;
                if request.uri().path() == "/read" {
                    read_json::<u64>(request).await?;
                }
                std::future::pending().await
            }
        });
        let _waiting = waiting.bind().await.unwrap();

        for (path, body) in [("/", ""), ("/read", "1"), ("/unread", "1")] {
            let length = body.len();
            let headers = format!("Host: h\r\nContent-Length: {length}");
            let request = format!("PUT {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}");
            let mut stream = sim.process(0).dial("host-1:81").await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            pause(&sim, Duration::from_millis(100)).await;
            assert_eq!(Arc::strong_count(&futures), 2, "{path}");

            drop(stream);
            pause(&sim, Duration::from_millis(100)).await;
            assert_eq!(Arc::strong_count(&futures), 1, "{path}");
        }
    });
}
