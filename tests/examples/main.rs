//! Runs the examples as separate processes. Cargo builds them with the tests.

#![cfg(unix)]
// Some helpers have users only in the second tier.
#![cfg_attr(not(feature = "slow-tests"), allow(dead_code, unused_imports))]

#[cfg(feature = "slow-tests")]
mod bad_starts;
#[cfg(feature = "slow-tests")]
#[path = "../../cli/src/certificates.rs"]
mod certificates;
#[cfg(feature = "slow-tests")]
mod hello;
#[cfg(feature = "slow-tests")]
mod in_process;
#[cfg(feature = "slow-tests")]
mod kv;
#[cfg(feature = "slow-tests")]
mod leader_election;
mod ports;
#[cfg(feature = "slow-tests")]
mod shards;
#[cfg(feature = "slow-tests")]
mod sigterm;
mod stack;
mod three_nodes;
#[cfg(feature = "slow-tests")]
mod upgrade;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use futures::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use smol::process::{Child, ChildStdout, Command};

/// Returns the path of an example, which Cargo builds with the profile of the tests.
fn example(name: &str) -> PathBuf {
    let this = std::env::current_exe().unwrap();
    let builds = this.ancestors().find(|directory| directory.ends_with("build")).unwrap();
    let path = builds.with_file_name("examples").join(name);
    assert!(path.exists(), "{} is missing: run the tests once without `--test`", path.display());
    path
}

/// A running example. It is killed when this value is dropped.
pub(crate) struct Program {
    child: Child,
    lines: BufReader<ChildStdout>,
    output: String,
}

pub(crate) struct Exit {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) errors: String,
}

impl Program {
    pub(crate) fn start(name: &str, arguments: &[&str]) -> Self {
        Self::start_in(Path::new("."), name, arguments)
    }

    pub(crate) fn start_in(directory: &Path, name: &str, arguments: &[&str]) -> Self {
        let mut command = stack::command(&example(name));
        command.current_dir(directory).args(arguments).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        Self { child, lines, output: String::new() }
    }

    /// Waits for the next line of output that contains `text`, and returns it.
    pub(crate) async fn line(&mut self, text: &str) -> String {
        loop {
            let mut line = String::new();
            let read = self.lines.read_line(&mut line).await.unwrap();
            self.output.push_str(&line);
            if read == 0 {
                let exit = self.wait().await;
                panic!("exited without printing {text:?}: {}{}", exit.out, exit.errors);
            }
            if line.contains(text) {
                return line.trim_end().to_owned();
            }
        }
    }

    pub(crate) async fn wait(&mut self) -> Exit {
        let (mut out, mut errors) = (std::mem::take(&mut self.output), String::new());
        self.lines.read_to_string(&mut out).await.unwrap();
        if let Some(mut stderr) = self.child.stderr.take() {
            stderr.read_to_string(&mut errors).await.unwrap();
        }
        Exit { code: self.child.status().await.unwrap().code(), out, errors }
    }

    /// Sends SIGINT, like Ctrl-C.
    pub(crate) async fn interrupt(&self) {
        self.signal("-INT").await;
    }

    /// Sends SIGTERM, like `docker stop`, and checks that the program shuts down.
    pub(crate) async fn terminate(mut self) {
        self.signal("-TERM").await;
        let exit = self.wait().await;
        assert_eq!(exit.code, Some(0), "{}{}", exit.out, exit.errors);
    }

    pub(crate) async fn signal(&self, name: &str) {
        let number = self.child.id().to_string();
        assert!(Command::new("kill").args([name, &number]).status().await.unwrap().success());
    }

    /// Sends SIGKILL, so that the program cannot shut down cleanly.
    pub(crate) async fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.status().await.unwrap();
    }
}

/// Sends a request to a local server. Returns the status, the head and the body of the response.
pub(crate) async fn request(
    address: &str,
    method: &str,
    path: &str,
    body: &[u8],
) -> (u16, String, Vec<u8>) {
    let stream = smol::net::TcpStream::connect(address).await.unwrap();
    request_on(stream, method, path, body).await
}

/// Sends a request until it succeeds, as clients do. On a busy machine, the leader can change at
/// any time, and may not have applied the request or not have responded. The request must have the
/// same effect if it is repeated.
pub(crate) async fn repeat(address: &str, method: &str, path: &str, body: &[u8]) -> Vec<u8> {
    loop {
        let (status, _, response) = request(address, method, path, body).await;
        let text = String::from_utf8_lossy(&response);
        match status {
            200 => return response,
            500 | 503 | 504 => eprintln!("{method} {path} is repeated after {status}: {text}"),
            _ => panic!("{method} {path} failed with {status}: {text}"),
        }
        smol::Timer::after(RETRY_INTERVAL).await;
    }
}

/// Sends a GET request until the cluster is available. Returns the first other response.
pub(crate) async fn get(address: &str, path: &str) -> (u16, String, Vec<u8>) {
    loop {
        let response = request(address, "GET", path, b"").await;
        if !is_unavailable(&response) {
            return response;
        }
        smol::Timer::after(RETRY_INTERVAL).await;
    }
}

pub(crate) fn is_unavailable((status, _, body): &(u16, String, Vec<u8>)) -> bool {
    // The operator API responds like Nomad.
    matches!(status, 503 | 504) || String::from_utf8_lossy(body).contains("No cluster leader")
}

/// Removes the member whose `field` (`Address` or `ID`) has this value.
///
/// A failed request may have removed it. A second one would then fail forever, or remove a new
/// server with the same address, so this function first checks whether the member still exists.
pub(crate) async fn remove(address: &str, field: &str, value: &str) {
    let members = async || {
        let body = repeat(address, "GET", "/v1/operator/raft/configuration", b"").await;
        let configuration: serde_json::Value = serde_json::from_slice(&body).unwrap();
        configuration["Servers"].as_array().unwrap().clone()
    };
    let member = members().await.into_iter().find(|member| member[field] == value).unwrap();
    let path = format!("/v1/operator/raft/peer?{}={value}", field.to_lowercase());
    loop {
        let (status, _, body) = request(address, "DELETE", &path, b"").await;
        if status == 200 || members().await.iter().all(|other| other["ID"] != member["ID"]) {
            return;
        }
        assert!(status >= 500, "{path}: {status}: {}", String::from_utf8_lossy(&body));
        smol::Timer::after(RETRY_INTERVAL).await;
    }
}

/// Sends a request over an open connection.
pub(crate) async fn request_on(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    method: &str,
    path: &str,
    body: &[u8],
) -> (u16, String, Vec<u8>) {
    let len = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {len}\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();
    // This fails if the server responds before it has read the body, and closes the connection.
    let _ = stream.write_all(body).await;
    let _ = stream.flush().await;
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response).await;
    let end = response.windows(4).position(|four| four == b"\r\n\r\n").expect("a complete head");
    let head = String::from_utf8(response[..end].to_vec()).unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head, response[end + 4..].to_vec())
}

#[test]
fn reserved_ports_are_unique_and_not_ephemeral() {
    let listen = |port: u16| std::net::TcpListener::bind(("127.0.0.1", port)).unwrap();
    let firsts = [(); 3].map(|()| ports::reserve(22).unwrap());
    let own: std::collections::BTreeSet<u16> = firsts.iter().flat_map(|n| *n..n + 22).collect();
    assert_eq!(own.len(), 66, "a port was returned twice");
    // The system does not assign these ports to sockets that bind to port 0.
    let listeners: Vec<_> = (0..100).map(|_| listen(0)).collect();
    let assigned = listeners.iter().map(|listener| listener.local_addr().unwrap().port());
    assert!(assigned.min() > own.last().copied(), "the system assigns these ports");
    let _second = listen(firsts[0] + 1);
    let places = [firsts[0], firsts[0] + 2];
    assert_eq!(ports::first_free(places.into_iter(), 2), Some(firsts[0] + 2), "one is in use");
}

/// Runs a test in real time, and fails it if it does not end within ten minutes.
pub(crate) fn with_timeout(test: impl Future<Output = ()>) {
    smol::block_on(smol::future::or(test, async {
        smol::Timer::after(Duration::from_secs(600)).await;
        panic!("the test timed out");
    }));
}

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
