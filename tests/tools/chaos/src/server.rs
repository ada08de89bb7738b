//! One `kv` process.

use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use crate::certificates::Authority;
use crate::kv::Client;
use crate::{host, ports, wall};

/// A server: its addresses, its options, and its process while it is running.
pub(crate) struct Server {
    pub(crate) name: String,
    pub(crate) http: String,
    pub(crate) peer: String,
    pub(crate) directory: PathBuf,
    /// The path of the program.
    pub(crate) program: String,
    /// The start of the command line, which can run the program in a namespace or with another
    /// library.
    pub(crate) launcher: Vec<String>,
    /// The options in addition to the name, the addresses and the directory.
    pub(crate) options: Vec<String>,
    /// The file for the output. Without one, the output is discarded and errors go to the standard
    /// error of this process.
    pub(crate) output: Option<PathBuf>,
    pub(crate) child: Option<Child>,
}

/// The way in which a server becomes a member of a cluster.
pub(crate) enum JoinMode<'a> {
    Bootstrap,
    Join(&'a str),
}

/// Builds the program that the servers run, and the command-line tool. With the features of the
/// tests, no dependency is compiled again.
pub(crate) fn build() -> Result<(), String> {
    let programs = ["--workspace", "--all-features", "--example=kv", "--bin=kontiki"];
    let build = ["build", "--quiet", "--profile=optimized"];
    let status = Command::new("cargo").args(build).args(programs).status();
    let status = status.map_err(|error| format!("starting cargo: {error}"))?;
    if !status.success() {
        return Err(format!("building the servers ended with {status}"));
    }
    Ok(())
}

/// The connections between the servers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Transport {
    Grpc,
    Http,
    Quic,
    Secret,
    Tcp,
    Tls,
}

impl Transport {
    pub(crate) const ALL: [(&str, Self); 6] = [
        ("grpc", Self::Grpc),
        ("http", Self::Http),
        ("quic", Self::Quic),
        ("secret", Self::Secret),
        ("tcp", Self::Tcp),
        ("tls", Self::Tls),
    ];

    pub(crate) fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find_map(|(known, transport)| (known == name).then_some(transport))
    }

    /// Sets the options of the servers. Certificates and secrets are stored in `directory`.
    pub(crate) fn configure(self, servers: &mut [Server], directory: &Path) -> Result<(), String> {
        let authority = Authority::new("chaos").map_err(|error| error.to_string())?;
        let secret = directory.join("secret");
        std::fs::write(&secret, "a secret of the servers").map_err(|error| error.to_string())?;
        for server in servers {
            let files = directory.join(format!("{}-tls", server.name));
            let issued = authority.issue(&files, vec![format!("{}.kv", server.name)], 2099);
            issued.map_err(|error| error.to_string())?;
            let (files, secret) = (files.display().to_string(), secret.display().to_string());
            let options = match self {
                Self::Grpc => vec!["--transport", "grpc", "--secret-file", &secret],
                Self::Http => {
                    // One port serves clients and other servers.
                    server.http.clone_from(&server.peer);
                    vec!["--transport", "http", "--secret-file", &secret, "--trust-network"]
                }
                Self::Quic => vec!["--transport", "quic", "--tls", &files],
                Self::Secret => vec!["--secret-file", &secret],
                Self::Tcp => vec!["--trust-network"],
                Self::Tls => vec!["--tls", &files],
            };
            server.options.extend(options.into_iter().map(str::to_owned));
        }
        Ok(())
    }
}

impl Server {
    /// Creates a server with free ports, and with its data in a new directory inside `directory`.
    pub(crate) fn new(number: usize, directory: &Path) -> Result<Self, String> {
        let name = format!("n{number}");
        Ok(Self {
            http: ports::reserve_address()?,
            peer: ports::reserve_address()?,
            directory: directory.join(&name),
            program: PROGRAM.to_owned(),
            launcher: Vec::new(),
            options: Vec::new(),
            output: None,
            name,
            child: None,
        })
    }

    /// Lets the process run many groups, which contain different keys.
    pub(crate) fn use_groups(&mut self, count: u64) -> Result<(), String> {
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        self.launcher.push(program.display().to_string());
        self.program = host::ARGUMENT.to_owned();
        self.options.extend(["--groups".to_owned(), count.to_string()]);
        Ok(())
    }

    /// Starts the process. `first` must be `None` if the directory already contains state.
    pub(crate) fn start(&mut self, first: Option<JoinMode<'_>>) -> Result<(), String> {
        let words = [&self.launcher[..], std::slice::from_ref(&self.program)].concat();
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).args(["--name", &self.name]);
        command.arg("--data").arg(&self.directory);
        command.args(["--peer", &self.peer, "--http", &self.http]).args(&self.options);
        match first {
            Some(JoinMode::Bootstrap) => {
                command.arg("--bootstrap");
            }
            Some(JoinMode::Join(peer)) => {
                command.args(["--join", peer]);
            }
            None => {}
        }
        command.stdin(Stdio::null()).stdout(Stdio::null());
        if let Some(path) = &self.output {
            let file = append(path).map_err(|error| format!("{}: {error}", path.display()))?;
            let second = file.try_clone().map_err(|error| error.to_string())?;
            command.stdout(file).stderr(second);
        }
        let child = command.spawn();
        self.child = Some(child.map_err(|error| format!("starting kv: {error}"))?);
        Ok(())
    }

    /// Waits until the server knows a leader.
    pub(crate) fn wait_until_up(&mut self) -> Result<(), String> {
        let kv = Client::new(Duration::from_secs(6));
        for _ in 0..200 {
            if let Some(status) = self.ended() {
                return Err(format!("server {} ended with {status}", self.name));
            }
            if kv.get_path(&self.http, "/v1/status/leader").is_ok_and(|(status, ..)| status == 200)
            {
                return Ok(());
            }
            wall::pause(50);
        }
        Err(format!("server {} does not respond", self.name))
    }

    /// Returns the exit status if the process exited by itself.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.as_mut().and_then(|child| child.try_wait().ok().flatten())
    }

    /// Kills the process with SIGKILL: it flushes no data and notifies no peer.
    pub(crate) fn kill(&mut self) -> Option<ExitStatus> {
        let mut child = self.child.take()?;
        // A process that has already exited cannot be killed.
        let _ = child.kill();
        child.wait().ok()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

fn append(path: &Path) -> std::io::Result<std::fs::File> {
    OpenOptions::new().create(true).append(true).open(path)
}

/// The program that [`build`] creates.
pub(crate) const PROGRAM: &str = "target/optimized/examples/kv";
