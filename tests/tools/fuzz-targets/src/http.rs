//! The HTTP server with the operator API, on the raw bytes of requests.
//!
//! The server sends a valid response to every request, with a status of 500 or above only where the
//! API specifies it. The connection ends, and the server handles the next valid request.

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::http::{Server, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, Authorizer, OperatorApi, TokenList};
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{Net as _, Runtime as _};
use kontiki::storage::{MemoryLogStore, MemorySnapshotStore};
use kontiki::{Change, Config, GroupId, Member, Parts, Raft};

use crate::input::Input;
use crate::stub::{ReceiveOnlyTransport, State};
use crate::{Target, meter};

pub(crate) const TARGET: Target = Target { name: "http", run, seeds, words: WORDS };

fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    meter::within(MAX_MEMORY, || {
        let acls = input.rarely(4);
        let scripts: Vec<Script> = (0..1 + input.below(2)).map(|_| script(&mut input)).collect();
        let sim = Sim::new(1);
        let (server, client) = (sim.process(1), sim.process(2));
        let outcome = sim.run_until(LIMIT, async move {
            let _serving = serve(&server, acls).await;
            let mut responses = Vec::new();
            for script in scripts {
                responses.push(exchange(&client, script).await);
            }
            let valid = b"GET /v1/status/leader HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
            let script = Script { bytes: valid.to_vec(), step: 1_000, pause: 0, silent: true };
            (responses, exchange(&client, script).await)
        });
        let (responses, last) =
            outcome.unwrap_or_else(|error| panic!("the connection does not end: {error}"));
        responses.iter().for_each(|response| check(response));
        let last = String::from_utf8_lossy(&last).into_owned();
        assert!(last.starts_with("HTTP/1.1 200 ") && last.ends_with("\"10.0.0.1:4647\""), "{last}");
    });
}

/// Starts a node that leads a cluster of itself and a learner, and the operator API of that node.
async fn serve(process: &Arc<SimProcess>, acls: bool) -> Server {
    let mut config = Config::default();
    config.id = Some(1.into());
    config.name = "n1".to_owned();
    config.address = "10.0.0.1:4647".to_owned();
    config.seed = Some(1);
    // Most inputs wait for the timeout of a connection, and the ticks until then would dominate.
    config.tick = Duration::from_secs(1);
    config.heartbeat_interval = config.tick;
    config.election_timeout = 3 * config.tick;
    let parts = Parts {
        config,
        group: GroupId(0),
        runtime: process.clone(),
        transport: Arc::new(ReceiveOnlyTransport::default()),
        log: Box::new(MemoryLogStore::new()),
        snapshots: Arc::new(MemorySnapshotStore::new()),
        state_machine: Box::new(State::default()),
    };
    let raft = Raft::start(parts).await.expect("a node starts on an empty log");
    let members = vec![Member::voter(1.into(), "10.0.0.1:4647").with_name("n1")];
    raft.bootstrap(members, "test").await.expect("the node is uninitialized");
    let learner = Member::learner(2.into(), "10.0.0.2:4647");
    raft.change_membership(Change::Add(learner)).await.expect("the only voter becomes the leader");
    let authorizer: Arc<dyn Authorizer> = match acls {
        true => Arc::new(TokenList::new(["management"])),
        false => Arc::new(AllowAll::new()),
    };
    let api = OperatorApi::new(raft, authorizer, ApiConfig::default());
    let (api, config) = (Arc::new(api), ServerConfig::default());
    let server = Server::bind(process.clone(), process.clone(), "us:80", api, config).await;
    server.expect("the address is free")
}

/// The requests of a client, and the way in which it sends them.
struct Script {
    bytes: Vec<u8>,
    step: usize,
    /// The pause between two steps, in milliseconds.
    pause: u64,
    /// `true` if the client leaves the connection open after the last step.
    silent: bool,
}

/// Sends the whole script and reads responses until the server closes the connection.
async fn exchange(client: &Arc<SimProcess>, script: Script) -> Vec<u8> {
    let stream = client.dial("us:80").await.expect("the server listens");
    let (mut reader, mut writer) = stream.split();
    let sending = async {
        for part in script.bytes.chunks(script.step) {
            // The server may have closed the connection.
            if writer.write_all(part).await.is_err() {
                return;
            }
            if script.pause > 0 {
                client.timer(client.now() + Duration::from_millis(script.pause)).await;
            }
        }
        if !script.silent {
            // The server may have closed the connection.
            let _ = writer.close().await;
        }
    };
    let mut response = Vec::new();
    // A reset also ends the connection.
    let _ = futures::future::join(sending, reader.read_to_end(&mut response)).await;
    response
}

fn check(mut responses: &[u8]) {
    while !responses.is_empty() {
        let whole = String::from_utf8_lossy(responses).into_owned();
        let end = responses.windows(4).position(|part| part == b"\r\n\r\n");
        let end = end.unwrap_or_else(|| panic!("the header section does not end: {whole}"));
        let head = String::from_utf8(responses[..end].to_vec()).expect("header sections are ASCII");
        let mut lines = head.split("\r\n");
        let line = lines.next().unwrap_or_default();
        let status: Option<u16> = line
            .strip_prefix("HTTP/1.1 ")
            .and_then(|rest| rest.split(' ').next().and_then(|status| status.parse().ok()));
        // Hyper responds to HTTP/1.0 requests with HTTP/1.0.
        let status = status.or_else(|| line.strip_prefix("HTTP/1.0 ")?.get(..3)?.parse().ok());
        let status = status.unwrap_or_else(|| panic!("the status is missing: {whole}"));
        let header = |name: &str| {
            let found = head.split("\r\n").skip(1).find_map(|line| {
                let (found, value) = line.split_once(':')?;
                found.eq_ignore_ascii_case(name).then(|| value.trim().to_owned())
            });
            found.unwrap_or_default()
        };
        let after = &responses[end + 4..];
        if header("content-type") == "application/x-gzip" {
            if line.starts_with("HTTP/1.0") {
                // The backup ends with the connection.
                return;
            }
            responses = after_chunks(after).unwrap_or_else(|| panic!("incomplete chunks: {head}"));
            continue;
        }
        let len = header("content-length").parse::<usize>().unwrap_or(0);
        // The response to a HEAD request has a length but no body.
        let len = if after.is_empty() || after.starts_with(b"HTTP/1.") { 0 } else { len };
        assert!(len <= after.len(), "the body is incomplete: {whole}");
        let mut body = after[..len].to_vec();
        if header("content-encoding") == "gzip" && len > 0 {
            body.clear();
            let mut packed = flate2::read::GzDecoder::new(&after[..len]);
            packed.read_to_end(&mut body).expect("the body is valid gzip");
        }
        let body = String::from_utf8(body).expect("bodies are UTF-8");
        let specified = SPECIFIED.iter().any(|text| body.contains(text));
        assert!(status < 500 || specified, "{head}\n{body}");
        if header("content-type").starts_with("application/json") && len > 0 {
            let is_valid = serde_json::from_str::<serde_json::Value>(&body).is_ok();
            assert!(is_valid, "the body is not valid JSON: {body}");
        }
        responses = &after[len..];
    }
}

/// Returns what follows a body that was sent in chunks.
fn after_chunks(mut rest: &[u8]) -> Option<&[u8]> {
    loop {
        let end = rest.windows(2).position(|part| part == b"\r\n")?;
        let len = std::str::from_utf8(&rest[..end]).ok()?;
        let len = usize::from_str_radix(len, 16).ok()?;
        rest = rest.get(end + 2 + len + 2..)?;
        if len == 0 {
            return Some(rest);
        }
    }
}

fn script(input: &mut Input<'_>) -> Script {
    let step = input.pick(&[10_000, 10_000, 1, 7, 100]);
    let pause = input.pick(&[0, 0, 0, 1, 900]);
    let silent = !input.rarely(4);
    let mut bytes = Vec::new();
    for _ in 0..1 + input.below(3) {
        match input.below(16) {
            15 => bytes.extend_from_slice(input.bytes(100)),
            _ => request(&mut bytes, input),
        }
    }
    if input.rarely(24) {
        bytes.truncate(input.number() as usize % (bytes.len() + 1));
    }
    if input.rarely(24) {
        let at = input.number() as usize % bytes.len().max(1);
        bytes.iter_mut().skip(at).take(1).for_each(|byte| *byte = input.byte());
    }
    // A slow client must also finish before the time limit.
    let step = if pause > 0 { step.max(bytes.len() / 32 + 1) } else { step };
    Script { bytes, step, pause, silent }
}

/// Returns a request of the API, possibly with invalid parts.
fn request(out: &mut Vec<u8>, input: &mut Input<'_>) {
    let broken = input.rarely(4);
    out.extend_from_slice(input.pick(METHODS));
    out.push(b' ');
    out.extend_from_slice(input.pick(PATHS));
    if broken && input.rarely(4) {
        out.extend_from_slice(input.bytes(20));
    }
    for n in 0..input.below(4) {
        out.push(if n == 0 { b'?' } else { b'&' });
        out.extend_from_slice(input.pick(KEYS));
        if !input.rarely(16) {
            out.push(b'=');
        }
        match input.below(8) {
            7 if broken => out.extend_from_slice(input.bytes(40)),
            _ => out.extend_from_slice(input.pick(VALUES)),
        }
    }
    let versions: [&[u8]; 5] = [b" HTTP/1.1", b" HTTP/1.0", b" HTTP/2.0", b"", b" x"];
    let version = if broken && input.rarely(4) { input.below(5) } else { 0 };
    out.extend_from_slice(versions[version]);
    let end: &[u8] = if broken && input.rarely(8) { b"\n" } else { b"\r\n" };
    out.extend_from_slice(&[end, b"Host: a", end].concat());
    for _ in 0..input.below(3) {
        let count = if broken { HEADERS.len() } else { VALID_HEADER_COUNT };
        out.extend_from_slice(HEADERS[input.below(count)]);
        if broken && input.rarely(6) {
            out.extend_from_slice(input.bytes(24));
        }
        out.extend_from_slice(end);
    }
    if broken && input.rarely(16) {
        let count = input.pick(&[50, 101, 2_000]);
        (0..count).for_each(|_| out.extend_from_slice(b"a: b\r\n"));
    }
    body(out, end, broken, input);
}

fn body(out: &mut Vec<u8>, end: &[u8], broken: bool, input: &mut Input<'_>) {
    let body = if broken { input.bytes(64) } else { input.pick(BODIES) };
    match input.below(4) {
        0 | 1 => out.extend_from_slice(end),
        2 => {
            out.extend_from_slice(b"Transfer-Encoding: chunked");
            out.extend_from_slice(&[end, end].concat());
            out.extend_from_slice(format!("{:x}\r\n", body.len()).as_bytes());
            out.extend_from_slice(body);
            out.extend_from_slice(b"\r\n0\r\n\r\n");
        }
        _ => {
            let extra_len = if broken { input.pick(&[0, 0, 1, 100, usize::MAX >> 1]) } else { 0 };
            out.extend_from_slice(format!("Content-Length: {}", body.len() + extra_len).as_bytes());
            out.extend_from_slice(&[end, end].concat());
            out.extend_from_slice(body);
        }
    }
}

/// Returns random choices, from which the target builds requests.
fn seeds() -> Vec<Vec<u8>> {
    crate::corpus::choices(&[], 64, 250)
}

const METHODS: &[&[u8]] = &[
    b"GET", b"GET", b"GET", b"PUT", b"PUT", b"POST", b"DELETE", b"DELETE", b"HEAD", b"OPTIONS",
    b"PATCH", b"get",
];
const PATHS: &[&[u8]] = &[
    b"/v1/operator/raft/configuration",
    b"/v1/operator/raft/peer",
    b"/v1/operator/raft/peer",
    b"/v1/operator/raft/transfer-leadership",
    b"/v1/operator/raft/transfer-leadership",
    b"/v1/operator/raft/transfer-leadership",
    b"/v1/status/leader",
    b"/v1/status/peers",
    b"/v1/operator/autopilot/configuration",
    b"/v1/operator/autopilot/configuration",
    b"/v1/operator/autopilot/health",
    b"/v1/operator/snapshot",
    b"/v1/agent/health",
    b"/v1/agent/members",
    b"/v1/agent/self",
    b"/v1/metrics",
    b"/v1/kontiki/membership",
    b"/v1/kontiki/membership",
    b"/v1/kontiki/groups",
    b"/v1/kontiki/may-stop",
    b"/v1/kontiki/may-stop-server",
    b"/v1/kontiki/status",
    b"/ui/raft",
    b"/v1/operator/raft",
    b"/v1/operator/raft/",
    b"/",
    b"*",
    b"http://a/v1/status/leader",
    b"/v1/%2e%2e/status/leader",
    b"//v1//status/leader",
];
const BODIES: &[&[u8]] = &[
    b"",
    b"{}",
    b"null",
    b"{\"ID\":\"\\ud800\",\"ID\":1e999}",
    b"[[[[[[",
    b"\0\xff",
    b"{\"minquorum\":3,\"LastContactThreshold\":\"1.5h3ns\",\"CleanupDeadServers\":true}",
    b"{\"DeadServerTimeout\":\"-1s\"}",
    b"{\"Change\":{\"HoldVersion\":true}}",
    b"{\"Change\":{\"Promote\":\"00000000-0000-0002-0000-000000000000\"}}",
    b"{\"Change\":{\"Remove\":\"00000000-0000-0001-0000-000000000000\"},\"DryRun\":true}",
    b"{\"Change\":{\"Remove\":\"00000000-0000-0002-0000-000000000000\"},\"Index\":3}",
    b"{\"Change\":{\"SetTarget\":{\"Voters\":[]}}}",
];
const KEYS: &[&[u8]] = &[
    b"cas",
    b"format",
    b"type",
    b"id",
    b"address",
    b"stale",
    b"region",
    b"group",
    b"pretty",
    b"index",
    b"wait",
    b"per_page",
    b"consistent",
    b"%69d",
    b"i+d",
    b"",
];
const VALUES: &[&[u8]] = &[
    b"1",
    b"prometheus",
    b"client",
    b"",
    b"true",
    b"0",
    b"00000000-0000-0001-0000-000000000000",
    b"00000000-0000-0002-0000-000000000000",
    b"0000000g-0000-0002-0000-000000000000",
    b"%C3%A90000000-0000-0002-0000-00000000000",
    b"10.0.0.1:4647",
    b"10.0.0.2:4647",
    b"[::1]:4647",
    b"[::1%25eth0]:1",
    b"::1:4647",
    b"1.2.3.4:65536",
    b"global",
    b"elsewhere",
    b"%00",
    b"%zz",
    b"%",
    b";",
    b"5m",
    b"-1.5h3.ns",
    b"18446744073709551616",
    b"%f0%9f%98%80%0a%22%5c",
];
const HEADERS: &[&[u8]] = &[
    b"X-Nomad-Token: management",
    b"X-Nomad-Token: management",
    b"Authorization: Bearer management",
    b"Authorization: Bearer",
    b"Connection: keep-alive",
    b"Accept-Encoding: gzip",
    b"Connection: close",
    b"Connection: upgrade",
    b"Upgrade: websocket",
    b"Expect: 100-continue",
    b"Transfer-Encoding: chunked",
    b"Transfer-Encoding: gzip, chunked",
    b"Content-Length: 5",
    b"Content-Length: -1",
    b"Host: b",
    b": none",
    b" folded",
    b"a:",
];
/// The number of headers at the start of [`HEADERS`] that are valid in a request.
const VALID_HEADER_COUNT: usize = 6;
const WORDS: &[&[u8]] = &[b"GET ", b" HTTP/1.1\r\n", b"\r\n\r\n", b"Host: a\r\n", b"%00", b"?id="];
/// The responses of the API with a status of 500 or above. They match those of Nomad.
const SPECIFIED: &[&str] = &[
    "No path to region",
    "need at least one voter in configuration",
    "was not found in the Raft configuration",
    "failed to restore from snapshot",
    "client not enabled",
    // `agent/health` reports each error in this way, also that of an unknown group.
    r#"{"server":{"ok":false,"#,
];
const LIMIT: Duration = Duration::from_secs(600);
const MAX_MEMORY: usize = 16 << 20;
