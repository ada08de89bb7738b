//! The command line.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use lexopt::prelude::{Long, Short, ValueExt as _};
use tempfile::TempDir;

use crate::link::Transport;

pub(crate) struct Options {
    data: Option<PathBuf>,
    pub(crate) demo: bool,
    pub(crate) port: u16,
    pub(crate) transport: Transport,
}

impl Options {
    /// Parses the command line. If it is invalid, prints the error on one line and returns exit
    /// code 2.
    pub(crate) fn parse() -> Result<Self, ExitCode> {
        match Self::from_arguments(lexopt::Parser::from_env()) {
            Ok(Some(options)) => Ok(options),
            Ok(None) => {
                print!("{HELP}");
                Err(ExitCode::SUCCESS)
            }
            Err(error) => {
                eprintln!("three_nodes: {error} (see --help)");
                Err(ExitCode::from(2))
            }
        }
    }

    /// Returns the directory for the data of all nodes.
    pub(crate) fn data_directory(&self) -> io::Result<DataDirectory> {
        Ok(match &self.data {
            Some(path) => DataDirectory::Kept(path.clone()),
            None if self.port == 0 => DataDirectory::Temporary(tempfile::tempdir()?),
            None => DataDirectory::Kept("target/three_nodes".into()),
        })
    }

    /// Returns `None` if the arguments request the help.
    fn from_arguments(mut arguments: lexopt::Parser) -> Result<Option<Self>, lexopt::Error> {
        let mut options = Self { data: None, demo: false, port: 4646, transport: Transport::Tcp };
        while let Some(argument) = arguments.next()? {
            match argument {
                Long("data") => options.data = Some(arguments.value()?.into()),
                Long("demo") => options.demo = true,
                Long("port") => options.port = arguments.value()?.parse_with(parse_port)?,
                Long("transport") => {
                    options.transport = arguments.value()?.parse_with(parse_transport)?;
                }
                Long("help") | Short('h') => return Ok(None),
                other => return Err(other.unexpected()),
            }
        }
        Ok(Some(options))
    }
}

pub(crate) enum DataDirectory {
    Kept(PathBuf),
    /// The directory is deleted when this value is dropped.
    Temporary(TempDir),
}

impl DataDirectory {
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Kept(path) => path,
            Self::Temporary(directory) => directory.path(),
        }
    }
}

fn parse_port(text: &str) -> Result<u16, String> {
    let port = text.parse().ok().filter(|port| *port <= MAX_PORT);
    port.ok_or_else(|| format!("{text} is not in 0..={MAX_PORT}"))
}

fn parse_transport(name: &str) -> Result<Transport, &'static str> {
    match name {
        "http" => Ok(Transport::Http),
        "quic" => Ok(Transport::Quic),
        "tcp" => Ok(Transport::Tcp),
        "tls" => Ok(Transport::Tls),
        _ => Err("expected http, quic, tcp or tls"),
    }
}

/// The last node uses this port + 21.
const MAX_PORT: u16 = u16::MAX - 21;

const HELP: &str = "\
A cluster of three nodes in one process

Usage: three_nodes [OPTIONS]

Options:
      --data DIRECTORY  The data directory, which is kept between runs. Defaults to
                        target/three_nodes, or with --port 0 to a temporary directory.
      --port PORT       The HTTP port of the first node. The other nodes use this port + 10 and
                        + 20. Peers connect to the port after each HTTP port. With 0, all ports
                        are selected automatically. An existing cluster continues on the new
                        ports. Defaults to 4646.
      --demo            Demonstrate an election, a leader's crash and a leadership transfer, and
                        exit.
      --transport NAME  The transport between the nodes: http, quic, tcp or tls. Defaults to tcp.
  -h, --help            Print this help.
";
