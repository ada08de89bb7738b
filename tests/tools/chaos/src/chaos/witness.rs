//! Kills two real servers that have a witness, while clients use them. This needs no namespaces.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kontiki_sim::linearizable::check_log_order;
use serde_json::{Value, json};

use super::invariants::search;
use super::workload::{Recorder, Workload};
use crate::kv::Client;
use crate::server::{self, JoinMode, Server};
use crate::{ports, wall};

/// With `--histories`, writes the histories for Porcupine to this file.
pub(crate) fn run(words: &[&str]) -> Result<(), String> {
    let (mut kills, mut file) = (50, None);
    for option in words.chunks(2) {
        match option {
            ["--histories", path] => file = Some(path),
            ["--kills", count] => kills = count.parse().map_err(|_| USAGE)?,
            _ => return Err(USAGE.to_owned()),
        }
    }
    server::build()?;
    let mut histories = String::new();
    for (name, is_http) in [("a shared folder", false), ("kontiki witness", true)] {
        println!("== witness: {kills} kills, with {name}");
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let mut pair = Pair::start(directory.path(), is_http)?;
        let history = pair.kill_under_load(kills)?;
        histories += &format!("{}\n", json!({ "name": name, "operations": history }));
        pair.recover()?;
    }
    file.map_or(Ok(()), |file| fs::write(file, histories).map_err(|error| error.to_string()))
}

struct Pair {
    servers: Vec<Server>,
    /// The folder or the URL.
    witness: String,
    /// Only holds the process of `kontiki witness`.
    _third: Server,
    directory: PathBuf,
}

impl Pair {
    fn start(directory: &Path, is_http: bool) -> Result<Self, String> {
        let mut third = Server::new(2, directory)?;
        fs::create_dir(&third.directory).map_err(|error| error.to_string())?;
        let mut witness = third.directory.display().to_string();
        if is_http {
            let address = ports::reserve_address()?;
            let mut command = Command::new(TOOL);
            command.args(["witness", &witness, "--listen", &address]).stdout(Stdio::null());
            third.child = Some(command.spawn().map_err(|error| error.to_string())?);
            witness = format!("http://{address}");
        }
        let mut servers = vec![Server::new(0, directory)?, Server::new(1, directory)?];
        for server in &mut servers {
            let options = ["--witness", &witness, "--election-timeout-ms", "500"];
            server.options = options.map(str::to_owned).into();
            server.output = Some(server.directory.with_extension("txt"));
        }
        servers[0].start(Some(JoinMode::Bootstrap))?;
        servers[0].wait_until_up()?;
        let first = servers[0].peer.clone();
        servers[1].start(Some(JoinMode::Join(&first)))?;
        let pair = Self { servers, witness, _third: third, directory: directory.to_owned() };
        pair.until_both_are_ready()?;
        Ok(pair)
    }

    /// Returns the history of the clients.
    fn kill_under_load(&mut self, kills: u64) -> Result<Value, String> {
        let (recorder, mut rng) = (Arc::new(Recorder::new()), Rng::with_seed(kills));
        let addresses: Vec<String> = self.servers.iter().map(|one| one.http.clone()).collect();
        let clients = Workload::start(&recorder, &addresses, kills);
        let (mut done, mut during_returns) = (0, 0);
        while done < kills {
            let n = rng.usize(..2);
            self.servers[n].kill();
            self.until("the other server works alone", || self.state(1 - n) == "alone")?;
            let before = recorder.acknowledged();
            self.until("it acknowledges writes", || recorder.acknowledged() > before + 5)?;
            self.servers[n].start(None)?;
            done += 1;
            if done % 3 == 1 {
                wall::pause(rng.u64(..1_200));
                self.servers[1 - n].kill();
                wall::pause(rng.u64(..1_500));
                self.servers[1 - n].start(None)?;
                (done, during_returns) = (done + 1, during_returns + 1);
            }
            self.until_both_are_ready()?;
        }
        clients.finish()?;
        for key in recorder.keys() {
            recorder.read(&addresses, rng.usize(..2), key).ok_or("a key cannot be read")?;
        }
        if let Err(reason) = check_log_order(&recorder.history()) {
            search(&recorder.history(), &format!("; {reason}"))
                .map_err(|why| format!("{why:?}"))?;
        }
        let writes = recorder.acknowledged();
        println!(
            "   {done} kills, {during_returns} while the other server returned: {writes} writes"
        );
        serde_json::to_value(recorder.history()).map_err(|error| error.to_string())
    }

    /// Checks that the tool takes the witness away from a server that has worked alone.
    fn recover(&mut self) -> Result<(), String> {
        self.servers[1].kill();
        self.until("a server works alone", || self.state(0) == "alone")?;
        self.servers[0].kill();
        let recover = |options: &[&str]| {
            let mut command = Command::new(TOOL);
            command.args(["data", "recover", "--yes", "--skip-leader-check"]).args(options);
            let output = command.arg(&self.servers[1].directory).output();
            let output = output.map_err(|error| error.to_string())?;
            Ok::<_, String>(
                String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
            )
        };
        expect(recover(&[])?, "set --witness or --skip-witness")?;
        expect(recover(&["--witness", &self.witness])?, "committed alone since 2")?;
        self.expect_stop(0, "the cluster was recovered from another server")?;
        self.servers[1].start(None)?;
        self.until("the recovered server serves", || self.status(1)["Ready"] == true)
    }

    fn expect_stop(&mut self, n: usize, message: &str) -> Result<(), String> {
        let output = self.directory.join("stopped.txt");
        self.servers[n].output = Some(output.clone());
        self.servers[n].start(None)?;
        let text = || fs::read_to_string(&output).unwrap_or_default();
        let _ = self.until("the server stops", || text().contains(message));
        println!("   {}", text().lines().last().unwrap_or_default());
        expect(text(), message)
    }

    fn until_both_are_ready(&self) -> Result<(), String> {
        self.until("the witness is ready", || (0..2).all(|n| self.state(n) == "ready"))
    }

    fn until(&self, what: &str, condition: impl Fn() -> bool) -> Result<(), String> {
        let began = wall::now();
        while !condition() {
            if wall::now() - began > MAX_TIME {
                let [first, second] = [0, 1].map(|n| self.status(n)["Witness"].clone());
                return Err(format!("{what}: not after {MAX_TIME:?}; {first}, {second}"));
            }
            wall::pause(50);
        }
        Ok(())
    }

    fn state(&self, n: usize) -> Value {
        self.status(n)["Witness"]["State"].clone()
    }

    fn status(&self, n: usize) -> Value {
        let kv = Client::new(Duration::from_secs(3));
        let response = kv.get_path(&self.servers[n].http, "/v1/kontiki/status").ok();
        response.and_then(|(_, body, _)| serde_json::from_str(&body).ok()).unwrap_or_default()
    }
}

fn expect(output: String, part: &str) -> Result<(), String> {
    if output.contains(part) { Ok(()) } else { Err(format!("{part:?} is missing in {output:?}")) }
}

const TOOL: &str = "target/optimized/kontiki";
const MAX_TIME: Duration = Duration::from_secs(60);
const USAGE: &str = "usage: cargo xtask witness [--kills N]";
