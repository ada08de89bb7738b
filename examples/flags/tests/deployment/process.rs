//! Starts the program, and sends requests and signals to it.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use smol::net::TcpStream;
use smol::process::{Child, Command, Stdio};

pub(crate) const TOKEN: &str = "token-of-the-operator";
pub(crate) const SECRET: &str = "secret-of-the-servers";

/// Everything that a process receives.
#[derive(Clone)]
pub(crate) struct Launch {
    pub(crate) arguments: Vec<String>,
    pub(crate) environment: Vec<(String, String)>,
    pub(crate) directory: PathBuf,
}

impl Launch {
    pub(crate) fn start(&self) -> Process {
        self.spawn(Command::new(env!("CARGO_BIN_EXE_flags")))
    }

    pub(crate) fn start_with_descriptors(&self, limit: usize) -> Process {
        let script = format!(r#"ulimit -n {limit} && exec "$0" "$@""#);
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &script, env!("CARGO_BIN_EXE_flags")]);
        self.spawn(shell)
    }

    fn spawn(&self, mut command: Command) -> Process {
        let log = tempfile::NamedTempFile::new().unwrap();
        command.args(&self.arguments).env_clear().envs(self.environment.iter().cloned());
        command.current_dir(&self.directory).stdin(Stdio::null()).kill_on_drop(true);
        let child = command.stderr(File::create(log.path()).unwrap()).spawn().unwrap();
        Process { child, log }
    }
}

/// The running program. It is killed when this value is dropped.
pub(crate) struct Process {
    child: Child,
    log: tempfile::NamedTempFile,
}

impl Process {
    /// Waits until the program serves HTTP.
    pub(crate) async fn serving(mut self) -> Self {
        self.logs("serving HTTP").await;
        self
    }

    /// Waits until the log contains `text`.
    pub(crate) async fn logs(&mut self, text: &str) {
        loop {
            let exit = self.child.try_status().unwrap();
            if self.log().contains(text) {
                return;
            }
            assert_eq!(exit, None, "the program did not log {text:?}");
            smol::Timer::after(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn exit_code(&mut self) -> Option<i32> {
        self.child.status().await.unwrap().code()
    }

    pub(crate) async fn signal(&self, name: &str) {
        let id = self.child.id().to_string();
        assert!(Command::new("kill").args([name, &id]).status().await.unwrap().success());
    }

    /// Sends SIGTERM, and checks that the program shuts down.
    pub(crate) async fn terminate(mut self) {
        self.signal("-TERM").await;
        assert_eq!(self.exit_code().await, Some(0));
    }

    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log.path()).unwrap()).into_owned()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Shown only if the test fails.
        eprintln!("--- the log of process {}\n{}", self.child.id(), self.log());
    }
}

/// A request without its method, which is PUT if it has a body, and otherwise GET.
#[derive(Clone, Debug, Default)]
pub(crate) struct Request {
    address: String,
    path: String,
    token: Option<String>,
    body: Option<String>,
}

impl Request {
    pub(crate) fn new(address: &str, path: &str) -> Self {
        Self { address: address.to_owned(), path: path.to_owned(), ..Self::default() }
    }

    pub(crate) fn token(self, token: &str) -> Self {
        Self { token: Some(token.to_owned()), ..self }
    }

    pub(crate) fn put(self, json: &str) -> Self {
        Self { body: Some(json.to_owned()), ..self }
    }

    /// Returns the status and the body of the response.
    pub(crate) async fn send(&self) -> (u16, String) {
        let method = if self.body.is_some() { "PUT" } else { "GET" };
        let (path, body) = (&self.path, self.body.as_deref().unwrap_or_default());
        let token = self.token.as_ref().map(|token| format!("X-Nomad-Token: {token}\r\n"));
        let (token, length) = (token.unwrap_or_default(), body.len());
        let request = format!(
            "{method} {path} HTTP/1.0\r\n{token}Content-Type: application/json\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        );
        let stream = TcpStream::connect(&self.address).await;
        let mut stream = stream.unwrap_or_else(|error| panic!("{self:?}: {error}"));
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").expect("a complete head");
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    /// Repeats the request while the cluster is unavailable. On a busy machine, the leader can
    /// change at any time. Returns the first other response.
    pub(crate) async fn repeat(&self) -> (u16, String) {
        loop {
            let (status, body) = self.send().await;
            // The operator API responds like Nomad.
            if !matches!(status, 503 | 504) && !body.contains("No cluster leader") {
                return (status, body);
            }
            smol::Timer::after(POLL_INTERVAL).await;
        }
    }

    /// Repeats the request until it succeeds, and returns the body.
    pub(crate) async fn succeed(&self) -> String {
        let (status, body) = self.repeat().await;
        assert_eq!(status, 200, "{self:?}: {body}");
        body
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);
