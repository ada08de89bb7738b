//! The settings in which the servers of a program differ.

use std::path::PathBuf;

use kontiki::Builder;

use crate::Tcp;

/// Where a server stores its data, and how it finds the others. The default is a single server in
/// memory, as tests need it.
///
/// It does not depend on the type of the state, so `main` can read it and pass it on. It implements
/// `serde::Deserialize`, and with the feature `clap` also `clap::Args`.
///
/// ```no_run
/// # async fn start<S: kontiki::State>(state: S) -> Result<(), kontiki::Error> {
/// use kontiki::{Node, runtime::Tokio};
/// use kontiki_transport_tcp::ServerOptions;
///
/// let options = ServerOptions::default();
/// let node = options.apply(Node::builder(Tokio::current(), state)).exactly_once().start().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::Args), command(about = None, long_about = None))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ServerOptions {
    /// The directory for the log and the snapshots. Without it, all data is lost when the server
    /// stops.
    #[cfg_attr(feature = "clap", arg(long, value_name = "DIR"))]
    pub data_dir: Option<PathBuf>,
    /// The address on which this server listens for the others. Default: a free port of 127.0.0.1.
    #[cfg_attr(feature = "clap", arg(long, value_name = "ADDRESS"))]
    pub peer_listen: Option<String>,
    /// The address to which the others connect, if it is another one.
    #[cfg_attr(feature = "clap", arg(long, value_name = "ADDRESS"))]
    pub peer_advertise: Option<String>,
    /// The addresses of the servers that form the cluster. Without them, this server forms one
    /// alone. With them, it needs a directory and a fixed address, too.
    #[cfg_attr(feature = "clap", arg(long, value_name = "ADDRESS,...", value_delimiter = ','))]
    #[cfg_attr(feature = "clap", arg(requires_all = ["data_dir", "peer_listen"]))]
    pub cluster: Vec<String>,
}

impl ServerOptions {
    /// Sets the stores, the transport and the cluster of a node.
    #[must_use]
    pub fn apply<H>(&self, builder: Builder<H>) -> Builder<H> {
        let builder = match &self.data_dir {
            Some(path) => builder.data_dir(path),
            None => builder.in_memory(),
        };
        match self.cluster.is_empty() {
            true => builder.transport(self.tcp()).single_server(),
            false => builder.transport(self.tcp()).cluster(&self.cluster),
        }
    }

    /// Returns the transport. To add TLS, pass a changed one to the builder after
    /// [`apply`](Self::apply).
    #[must_use]
    pub fn tcp(&self) -> Tcp {
        let tcp = Tcp::listen(self.peer_listen.as_deref().unwrap_or("127.0.0.1:0"));
        match &self.peer_advertise {
            Some(address) => tcp.advertise(address),
            None => tcp,
        }
    }
}

#[cfg(all(test, feature = "clap"))]
mod tests {
    use clap::{Args as _, Command};

    use super::*;

    #[test]
    fn cluster_needs_a_directory_and_an_address() {
        let is_valid = |line: &str| {
            let command = ServerOptions::augment_args(Command::new("program"));
            command.try_get_matches_from(line.split(' ')).is_ok()
        };
        assert!(is_valid("program"));
        assert!(is_valid("program --cluster a:1,b:1 --data-dir data --peer-listen a:1"));
        assert!(!is_valid("program --cluster a:1,b:1 --data-dir data"));
        assert!(!is_valid("program --cluster a:1,b:1 --peer-listen a:1"));
    }
}
