//! An application that cannot apply some commands, and the processes of its servers.
//!
//! A server is a process of the test binary itself, which runs only the test [`serve`]. A test
//! target therefore only needs `mod fragile;` at its top level. Other tests run the same program
//! with [`Release::Corrected`].

use std::io::Write as _;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki::runtime::Smol;
use kontiki::typed::{Node, State};
use kontiki::{Config, Health, LogId};
use kontiki_transport_tcp::Tcp;
use serde_json::Value;
use smol::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use smol::process::{Child, ChildStdin, ChildStdout, Command};
use smol::stream::StreamExt as _;

/// A line at which the fragile release panics.
pub(crate) const POISON: &str = "poison";
/// A line from which the fragile release does not return.
pub(crate) const DEADLOCK: &str = "deadlock";

/// A release of the application.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Release {
    /// `apply` panics at the line [`POISON`], and hangs at [`DEADLOCK`].
    Fragile,
    /// Applies every line.
    Corrected,
}

/// The configuration of a server.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) address: String,
    /// The addresses of all servers.
    pub(crate) cluster: Vec<String>,
    pub(crate) data: PathBuf,
}

/// All applied lines, in order.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Journal {
    lines: Vec<String>,
    last: (u64, u64),
    cells: Cells,
}

/// Only an empty list can be encoded.
type Cells = Vec<Cell>;

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
enum Cell {
    #[serde(skip_serializing)]
    Full,
}

/// A line, and a value that can be written but not read.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Entry {
    line: String,
    document: Value,
}

impl Entry {
    fn new(line: &str) -> Self {
        let entry = Self { line: line.to_owned(), ..Self::default() };
        match line {
            "nested" => {
                let document = (0..128).fold(Value::Null, |inner, _| vec![inner].into());
                Self { document, ..entry }
            }
            _ => entry,
        }
    }
}

impl State for Journal {
    type Command = Entry;
    type Response = (usize, Cells);

    fn apply(&mut self, at: LogId, Entry { line, .. }: Entry) -> Self::Response {
        let is_corrected = std::env::var_os(CORRECTED).is_some();
        assert!(is_corrected || line != POISON, "cannot apply {line} at {at} .");
        if !is_corrected && line == DEADLOCK {
            HANGS.store(true, Ordering::SeqCst);
            loop {
                std::thread::park();
            }
        }
        match line.as_str() {
            "cell" => self.cells.push(Cell::Full),
            "tidy" => self.cells.clear(),
            _ => {}
        }
        assert!(self.last < (at.term, at.index), "{at} follows {:?}", self.last);
        self.last = (at.term, at.index);
        self.lines.push(line);
        (self.lines.len(), self.cells.clone())
    }
}

/// A running server. It is killed when this value is dropped.
pub(crate) struct Server {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Drop for Server {
    /// Waits for the end of the process, which still uses the data directory until then.
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = smol::future::block_on(self.child.status());
    }
}

impl Server {
    pub(crate) fn start(settings: &Settings, release: Release) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", "fragile::serve", "--nocapture"]);
        command.env(ADDRESS, &settings.address).env(CLUSTER, settings.cluster.join(","));
        command.env(DATA, &settings.data);
        if release == Release::Corrected {
            command.env(CORRECTED, "1");
        }
        Self::spawn(command)
    }

    /// Starts a program that reads requests from its input, and responds with [`say`].
    pub(crate) fn spawn(mut command: Command) -> Self {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, input, output }
    }

    /// Waits until the cluster serves requests.
    pub(crate) async fn ready(&mut self) {
        assert_eq!(self.line().await, "ready");
    }

    /// Adds a line to the journal. Returns `false` if it was not acknowledged.
    pub(crate) async fn add(&mut self, line: &str) -> bool {
        self.try_add(line).await.starts_with("added")
    }

    /// Adds a line to the journal. Returns the response, or the error.
    pub(crate) async fn try_add(&mut self, line: &str) -> String {
        self.request(&format!("add {line}")).await
    }

    /// Waits until the server can take snapshots, or cannot. Returns the reason.
    pub(crate) async fn snapshot_error(&mut self, is_expected: bool) -> String {
        loop {
            let error = self.request("snapshot").await;
            if error.contains("Some") == is_expected {
                return error;
            }
        }
    }

    /// Returns the lines of the journal.
    pub(crate) async fn lines(&mut self) -> Vec<String> {
        let list = self.request("list").await;
        list.split(' ').skip(1).map(str::to_owned).collect()
    }

    /// Adds a line that stops all fragile servers. Does not wait for the response.
    pub(crate) async fn add_poison(&mut self, line: &str) {
        self.send(&format!("add {line}")).await;
    }

    /// Waits until the server stops because of [`POISON`] or [`DEADLOCK`]. Returns the position of
    /// that line, which the message names.
    pub(crate) async fn stopped(&mut self) -> LogId {
        loop {
            let line = self.line().await;
            if let Some((_, position)) = line.split_once("the command ") {
                return position.split(' ').next().unwrap().parse().unwrap();
            }
        }
    }

    pub(crate) async fn request(&mut self, line: &str) -> String {
        self.send(line).await;
        self.line().await
    }

    async fn send(&mut self, line: &str) {
        self.input.write_all(format!("{line}\n").as_bytes()).await.unwrap();
        self.input.flush().await.unwrap();
    }

    /// Returns the next line of the program. The test harness prints others.
    async fn line(&mut self) -> String {
        loop {
            let line = self.output.next().await.expect("the server prints a reason").unwrap();
            if let Some(line) = line.strip_prefix(PROMPT) {
                return line.to_owned();
            }
        }
    }
}

/// The program of a server. Does nothing if it is called as a test.
#[test]
fn serve() {
    let Ok(address) = std::env::var(ADDRESS) else { return };
    let reason = smol::block_on(run(&address));
    say(&reason.unwrap_or_else(|error| format!("stopped: {error}")));
    // The thread that reads the input would prevent a normal end.
    std::process::exit(0);
}

async fn run(address: &str) -> Result<String, kontiki::Error> {
    let cluster = std::env::var(CLUSTER).unwrap();
    let change = |config: &mut Config| {
        config.election_timeout = Duration::from_millis(500);
        config.request_timeout = TIMEOUT;
        config.apply_stall_timeout = Duration::from_secs(2);
    };
    let node = Node::builder(Smol::new(), Journal::default())
        .data_dir(std::env::var(DATA).unwrap())
        .transport(Tcp::listen(address))
        .cluster(cluster.split(','))
        .exactly_once()
        .configure(change)
        .start()
        .await?;
    let stopped = async { Ok(format!("stopped: {}", node.raft().stopped().await)) };
    let running = smol::future::or(watch(&node), answer(&node));
    smol::future::or(stopped, running).await
}

/// Ends the process if its state machine hangs, as the probe of a supervisor does.
async fn watch(node: &Node<Journal>) -> Result<String, kontiki::Error> {
    loop {
        let health = node.raft().status().health();
        // On a busy machine, any command can exceed the short timeout.
        if HANGS.load(Ordering::SeqCst) && matches!(health, Health::StateMachineStalled { .. }) {
            return Ok(format!("stopped: {health} ."));
        }
        smol::Timer::after(Duration::from_millis(100)).await;
    }
}

/// Executes the requests on the standard input.
async fn answer(node: &Node<Journal>) -> Result<String, kontiki::Error> {
    // If the node stops instead, the caller prints the reason.
    if node.ready(TIMEOUT).await.is_err() {
        smol::future::pending::<()>().await;
    }
    say("ready");
    let mut requests = BufReader::new(smol::Unblock::new(std::io::stdin())).lines();
    while let Some(request) = requests.next().await {
        let request = request?;
        match request.strip_prefix("add ") {
            Some(line) => match node.propose(&Entry::new(line)).await {
                Ok((number, _)) => say(&format!("added {number}")),
                Err(error) => say(&format!("failed: {error}")),
            },
            None if request == "snapshot" => {
                smol::Timer::after(Duration::from_millis(20)).await;
                say(&format!("{:?}", node.raft().status().snapshot_error));
            }
            None => {
                let lines = node.read(|journal| journal.lines.join(" ")).await?;
                say(&format!("lines {lines}"));
            }
        }
    }
    Ok("the input has ended".to_owned())
}

pub(crate) fn say(line: &str) {
    // The test harness may have begun a line.
    let mut output = std::io::stdout().lock();
    let _ = write!(output, "\n{PROMPT}{line}\n");
    let _ = output.flush();
}

/// Set when `apply` has reached the line [`DEADLOCK`].
static HANGS: AtomicBool = AtomicBool::new(false);
/// Longer than any delay on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(300);
const PROMPT: &str = "> ";
const ADDRESS: &str = "FRAGILE_ADDRESS";
const CLUSTER: &str = "FRAGILE_CLUSTER";
const CORRECTED: &str = "FRAGILE_IS_CORRECTED";
const DATA: &str = "FRAGILE_DATA";
