//! Replaces what must differ if several servers run on one computer: addresses and directories.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

use tempfile::TempDir;

use crate::ports;
use crate::process::Launch;

/// A machine or a container, with its own files and ports.
///
/// Each port of each host becomes another port of 127.0.0.1. The original ports may be in use, and
/// macOS has no other loopback address.
pub(crate) struct Machine {
    pub(crate) host: String,
    root: TempDir,
    network: Rc<Network>,
}

struct Network {
    hosts: Vec<String>,
    addresses: RefCell<BTreeMap<(String, u16), String>>,
}

impl Machine {
    /// Creates machines that reach each other by these names, and know no other names.
    pub(crate) fn network(hosts: impl IntoIterator<Item = impl Into<String>>) -> Vec<Self> {
        let hosts = hosts.into_iter().map(Into::into).collect();
        let network = Rc::new(Network { hosts, addresses: RefCell::default() });
        let machine = |host: &String| Self {
            host: host.clone(),
            root: tempfile::tempdir().unwrap(),
            network: network.clone(),
        };
        network.hosts.iter().map(machine).collect()
    }

    pub(crate) fn single() -> Self {
        Self::network(["db-1"]).remove(0)
    }

    /// Returns the address at which other machines reach a port of this one.
    pub(crate) fn address(&self, port: u16) -> String {
        self.network.address(&self.host, port)
    }

    pub(crate) fn path(&self, absolute: &str) -> PathBuf {
        self.root.path().join(absolute.strip_prefix('/').unwrap())
    }

    pub(crate) fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let path = self.path(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    }

    /// Writes a file of settings, and replaces the addresses and paths in its strings.
    pub(crate) fn write_settings(&self, path: &str, toml: &str) {
        let parts = toml.split('"').enumerate();
        let parts = parts.map(|(n, part)| if n % 2 == 1 { self.value(part) } else { part.into() });
        self.write(path, parts.collect::<Vec<_>>().join("\""));
    }

    /// Prepares a process. Options must have the form `--name=value`.
    pub(crate) fn launch(
        &self,
        arguments: &[impl AsRef<str>],
        environment: &[(impl AsRef<str>, impl AsRef<str>)],
    ) -> Launch {
        let argument = |argument: &str| match argument.split_once('=') {
            Some((name, value)) => format!("{name}={}", self.value(value)),
            // The directories of a test are no disks.
            None if argument == "--require-mount" => format!("{argument}=false"),
            None => self.value(argument),
        };
        let variables = environment.iter().map(|(name, value)| (name.as_ref(), value.as_ref()));
        // Only the tool reads `NOMAD_ADDR`.
        let variables =
            variables.filter(|(name, _)| !["FLAGS_REQUIRE_MOUNT", "NOMAD_ADDR"].contains(name));
        Launch {
            arguments: arguments.iter().map(|one| argument(one.as_ref())).collect(),
            environment: variables.map(|(name, value)| (name.into(), self.value(value))).collect(),
            directory: self.root.path().to_owned(),
        }
    }

    /// Replaces a path, an address or a list of addresses.
    fn value(&self, value: &str) -> String {
        if value.starts_with('/') {
            return self.path(value).to_str().unwrap().to_owned();
        }
        let replace = |text: &str| match text.rsplit_once(':') {
            None | Some(("192.0.2.1", _)) => text.to_owned(),
            Some(("0.0.0.0", port)) => self.address(port.parse().unwrap()),
            // Other machines do not reach this address.
            Some(("127.0.0.1", port)) => {
                self.network.address(&format!("inside {}", self.host), port.parse().unwrap())
            }
            Some((host, port)) => {
                assert!(self.network.hosts.iter().any(|known| known == host), "no host {host}");
                self.network.address(host, port.parse().unwrap())
            }
        };
        value.split(',').map(replace).collect::<Vec<_>>().join(",")
    }
}

impl Network {
    fn address(&self, host: &str, port: u16) -> String {
        let mut addresses = self.addresses.borrow_mut();
        let address = addresses.entry((host.to_owned(), port));
        address.or_insert_with(|| ports::reserve_address().unwrap()).clone()
    }
}
