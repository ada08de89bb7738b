//! The settings in which the servers of an application differ.

use std::io;
use std::path::PathBuf;
#[cfg(feature = "http-witness")]
use std::sync::Arc;

use kontiki::Builder;
#[cfg(feature = "http-witness")]
use kontiki::http::{Client, HttpWitness};
#[cfg(feature = "http-witness")]
use kontiki::runtime::{Net, Runtime};
use kontiki::witness::SharedFolder;

#[cfg(feature = "clap")]
mod flags;

use crate::Tcp;

/// Where a server stores its data, and how it finds the others. The default is a single server in
/// memory, as tests need it. Such a server logs a warning, because it loses its data when it stops.
///
/// It does not depend on the type of the state, so `main` can read it and pass it on. It implements
/// `serde::Deserialize`, and with the feature `clap` also `clap::Args`. Each flag has the name of
/// its field, such as `--data-dir`. If the application has its own `--witness`,
/// `--witness-token-file`, `--exactly-once`, `--never-form-cluster` or `--require-marker-file`,
/// that flag stays the application's, and does not set the field. These flags use `Command::defer`,
/// so the command must not be deferred itself.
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
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ServerOptions {
    /// The directory for the log and the snapshots. Without it, all data is lost when the server
    /// stops.
    pub data_dir: Option<PathBuf>,
    /// The address on which this server listens for the others. Default: a free port of 127.0.0.1.
    pub peer_listen: Option<String>,
    /// The address to which the others connect, if it is another one.
    pub peer_advertise: Option<String>,
    /// The addresses of the servers that form the cluster. Without them, this server forms one
    /// alone. With them, it needs a directory and a fixed address, too.
    pub cluster: Vec<String>,
    /// The [witness](kontiki::Config::witness) of a cluster with two servers: a shared directory,
    /// or with the feature `http-witness` a URL that begins with `http://`.
    pub witness: Option<String>,
    /// A file with the token for the URL of the witness.
    pub witness_token_file: Option<PathBuf>,
    /// Whether every command is applied [exactly once](Builder::exactly_once), also if the leader
    /// fails. If the application calls that method itself, `false` has no effect.
    pub exactly_once: bool,
    /// Whether a server without data [only joins](Builder::never_form_cluster) an existing cluster.
    /// Set it on all servers once the cluster has formed. If the application calls that method
    /// itself, `false` has no effect.
    pub never_form_cluster: bool,
    /// A [marker file](Builder::require_marker_file) without which the server does not start. A
    /// relative path begins at the data directory. Create the file once on the volume, and never in
    /// a start script.
    pub require_marker_file: Option<PathBuf>,
}

impl ServerOptions {
    /// Sets the stores, the transport, the cluster and the witness of a node. If a setting is
    /// invalid, the start of the node returns the error.
    #[must_use]
    pub fn apply<H>(&self, builder: Builder<H>) -> Builder<H> {
        let builder = match &self.data_dir {
            Some(path) => builder.data_dir(path),
            None => {
                tracing::warn!(
                    "this server keeps its data only in memory, and loses it when it stops; set \
                     `--data-dir`"
                );
                builder.in_memory()
            }
        };

        let builder = self.add_volume_guards(builder);
        let builder = self.add_witness(builder);
        let builder = if self.exactly_once { builder.exactly_once() } else { builder };

        let builder = builder.transport(self.tcp());
        if self.cluster.is_empty() {
            builder.single_server()
        } else {
            builder.cluster(&self.cluster)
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

    /// Sets the guards that keep servers without their volumes from forming an empty cluster.
    fn add_volume_guards<H>(&self, mut builder: Builder<H>) -> Builder<H> {
        if self.never_form_cluster {
            builder = builder.never_form_cluster();
        }
        if let Some(path) = &self.require_marker_file {
            builder = builder.require_marker_file(path);
        }
        builder
    }

    /// Sets the witness, if there is one. Invalid settings make the start of the node fail.
    fn add_witness<H>(&self, builder: Builder<H>) -> Builder<H> {
        let problem = match (self.witness.as_deref(), &self.witness_token_file) {
            (None, None) => return builder,
            #[cfg(feature = "http-witness")]
            (Some(url), _) if url.contains("://") => {
                return builder.witness_with(|runtime, net| self.http_witness(url, runtime, net));
            }
            #[cfg(not(feature = "http-witness"))]
            (Some(url), _) if url.contains("://") => {
                "a URL needs the feature `http-witness` of kontiki-transport-tcp"
            }
            (_, Some(_)) => "`witness_token_file` needs a URL in `witness`",
            // An empty path would be the working directory, which the servers do not share.
            (Some(""), None) => "`witness` is empty",
            (Some(directory), None) => return builder.witness(SharedFolder::new(directory)),
        };

        let error = io::Error::new(io::ErrorKind::InvalidInput, problem);
        builder.witness_with::<SharedFolder>(|_, _| Err(error))
    }

    #[cfg(feature = "http-witness")]
    fn http_witness(
        &self,
        url: &str,
        runtime: Arc<dyn Runtime>,
        net: Arc<dyn Net>,
    ) -> io::Result<HttpWitness> {
        let witness = HttpWitness::http(Client::new(runtime, net), url)?;
        let Some(path) = &self.witness_token_file else { return Ok(witness) };

        let failed = |kind, reason: &dyn std::fmt::Display| {
            io::Error::new(kind, format!("{}: {reason}", path.display()))
        };
        let token = kontiki::read_text(path).map_err(|error| failed(error.kind(), &error))?;
        if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
            let rule = "the token must be one word of ASCII characters";
            return Err(failed(io::ErrorKind::InvalidData, &rule));
        }

        Ok(witness.with_token(token))
    }
}
