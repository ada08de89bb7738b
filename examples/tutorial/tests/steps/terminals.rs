//! The reader's terminals: one for each server, and one for other commands.

use std::collections::BTreeMap;
use std::env;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use smol::process::{Child, Command};
use tempfile::TempDir;

use crate::page::{Step, is_shown};
use crate::ports::reserve_address;

pub struct Terminals {
    /// The servers by their data directories. They are killed before `directory` is deleted.
    servers: BTreeMap<String, Server>,
    /// Each address on the page, and the free one that replaces it.
    addresses: Vec<(String, String)>,
    /// The `export` commands so far, which each new shell repeats.
    exports: String,
    directory: TempDir,
}

struct Server {
    process: Child,
    log: PathBuf,
    /// The output of its start on the page, which contains the id of the process.
    shown: String,
}

impl Terminals {
    pub fn new() -> Self {
        let ports = [7001, 7002, 7003, 8001, 8002, 8003, 8004];
        let pair = |port| (format!("127.0.0.1:{port}"), reserve_address().unwrap());
        let directory = tempfile::tempdir().unwrap();
        let addresses = ports.map(pair).into();
        Self { servers: BTreeMap::new(), addresses, exports: String::new(), directory }
    }

    /// Makes `program` available to later commands as `name`.
    pub fn install(&self, name: &str, program: &str) {
        symlink(program, self.directory.path().join(name)).unwrap();
    }

    /// Keeps the variables of an `export` command for later commands.
    pub fn export(&mut self, step: &Step) {
        self.exports += &format!("{}; ", step.command);
    }

    /// Runs `program` instead of `cargo run`. If the server is running, first presses Ctrl-C.
    pub async fn start(&mut self, program: &str, step: &Step) {
        let (variables, arguments) = step.command.split_once("cargo run").unwrap();
        let (_, arguments) = arguments.split_once(" -- ").unwrap();
        let data_dir = arguments.split(' ').skip_while(|word| *word != "--data-dir").nth(1);
        let data_dir = data_dir.expect("the command names a data directory");
        if let Some(old) = self.servers.remove(data_dir) {
            self.interrupt(old).await;
        }

        let log = self.directory.path().join(data_dir.replace('/', "-") + ".log");
        let mut command = self.shell(&format!("exec env {variables} '{program}' {arguments} 2>&1"));
        let process = command.stdout(File::create(&log).unwrap()).spawn().unwrap();
        let server = Server { process, log, shown: step.output.clone() };

        println!("$ {}\n{}", step.command, step.output);
        // The page may omit this line. Before it, Ctrl-C would not shut the server down cleanly.
        let expected = format!("{}process … serves …", step.output);
        while !self.has_printed(&server, &expected) {
            smol::Timer::after(RETRY_INTERVAL).await;
        }
        self.servers.insert(data_dir.to_owned(), server);
    }

    /// Presses Ctrl-C in the terminal of each server.
    pub async fn stop_all(&mut self) {
        while let Some((_, server)) = self.servers.pop_first() {
            self.interrupt(server).await;
        }
    }

    async fn interrupt(&self, mut server: Server) {
        let interrupt = format!("kill -INT {}", server.process.id());
        assert!(self.shell(&interrupt).status().await.unwrap().success());
        assert!(server.process.status().await.unwrap().success(), "the shutdown is clean");
    }

    /// Kills the server that has printed the process id in the command.
    pub async fn kill(&mut self, step: &Step) {
        let line = format!("process {} ", step.command.trim_start_matches("kill -9 "));
        let found = self.servers.iter().find(|(_, server)| server.shown.contains(&line));
        let data_dir = found.expect("a running server has this id").0.clone();

        let mut server = self.servers.remove(&data_dir).unwrap();
        server.process.kill().unwrap();
        server.process.status().await.unwrap();
    }

    /// Repeats a command until it prints what the page shows. The test is faster than a reader, and
    /// on a busy machine, the leader can change at any time.
    pub async fn run(&self, step: &Step) {
        println!("$ {}", step.command);
        // A reader also sees the warnings of the CLI. curl shows its progress only in a pipe.
        let redirect = if step.command.starts_with("kontiki") { " 2>&1" } else { "" };
        let line = format!("{}{redirect}", step.command);
        let mut previous = None;
        loop {
            let output = self.shell(&line).output().await.unwrap();
            assert_ne!(output.status.code(), Some(127), "the program is not installed");
            let printed = self.as_on_page(&String::from_utf8_lossy(&output.stdout));
            if previous.as_ref() != Some(&printed) {
                println!("{printed}");
            }
            if output.status.success() && is_shown(&step.output, &printed) {
                return;
            }
            previous = Some(printed);
            smol::Timer::after(RETRY_INTERVAL).await;
        }
    }

    /// Waits until one of the servers has printed these lines.
    pub async fn wait_for_log(&self, lines: &str) {
        println!("{lines}");
        while !self.servers.values().any(|server| self.has_printed(server, lines)) {
            smol::Timer::after(RETRY_INTERVAL).await;
        }
    }

    /// Returns whether the server has printed each of these lines, among others.
    fn has_printed(&self, server: &Server, lines: &str) -> bool {
        let log = self.as_on_page(&fs::read_to_string(&server.log).unwrap());
        assert!(!log.contains("Error: "), "a server has failed:\n{log}");
        lines.lines().all(|expected| log.lines().any(|line| is_shown(expected, line)))
    }

    fn shell(&self, line: &str) -> Command {
        let replace = |line: String, (shown, free): &(String, String)| line.replace(shown, free);
        let line = self.addresses.iter().fold(format!("{}{line}", self.exports), replace);
        let path = format!("{}:{}", self.directory.path().display(), env::var("PATH").unwrap());
        let mut command = Command::new("sh");
        command.args(["-c", &line]).current_dir(&self.directory).kill_on_drop(true);
        // Variables such as `RUST_LOG`, `NOMAD_REGION` or a proxy would change the results.
        command.env_clear().env("PATH", path).env("NO_COLOR", "1").env("no_proxy", "*");
        command
    }

    fn as_on_page(&self, output: &str) -> String {
        let replace = |text: String, (shown, free): &(String, String)| text.replace(free, shown);
        self.addresses.iter().fold(output.to_owned(), replace)
    }
}

const RETRY_INTERVAL: Duration = Duration::from_millis(50);
