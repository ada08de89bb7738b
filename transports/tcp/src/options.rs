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
use kontiki::tls::Tls;
use kontiki::witness::SharedFolder;

use crate::Tcp;

/// Where a server stores its data, and how it finds the others.
///
/// `data_dir` is required, and so is either `cluster` or `single_server`. A forgotten setting
/// therefore never leaves a server without a disk, or in a cluster of its own. Tests use
/// [`in_memory`](Self::in_memory). Beyond loopback, a server also needs `secret_file`, `tls` or
/// `trust_network`; see [`Tcp`].
///
/// The options do not depend on the type of the state, so `main` can read them and pass them on.
/// They implement `serde::Deserialize`, and with the feature `clap` also `clap::Args`. Each flag
/// has the name of its field, such as `--data-dir`.
///
/// ```no_run
/// # async fn start<S: kontiki::State>(state: S) -> Result<(), kontiki::Error> {
/// use kontiki::{Node, runtime::Tokio};
/// use kontiki_transport_tcp::ServerOptions;
///
/// let options = ServerOptions::in_memory();
/// let node = options.apply(Node::builder(Tokio::current(), state)).exactly_once().start().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::Args), command(about = None, long_about = None))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ServerOptions {
    // The comments of the fields are also the help of the flags, so they have no links.
    /// The directory for the log and the snapshots.
    #[cfg_attr(feature = "clap", arg(long, value_name = "DIR"))]
    pub data_dir: Option<PathBuf>,
    /// The address on which this server listens for the others. A single server defaults to a free
    /// port of 127.0.0.1.
    #[cfg_attr(feature = "clap", arg(long, value_name = "ADDRESS"))]
    pub peer_listen: Option<String>,
    /// The address to which the others connect, if it is another one.
    #[cfg_attr(feature = "clap", arg(long, value_name = "ADDRESS"))]
    pub peer_advertise: Option<String>,
    /// The addresses of the servers that form the cluster.
    #[cfg_attr(feature = "clap", arg(long, value_name = "ADDRESS,...", value_delimiter = ','))]
    pub cluster: Vec<String>,
    /// Form a cluster of this server alone.
    #[cfg_attr(feature = "clap", arg(long))]
    pub single_server: bool,
    /// The name of this server in logs and in the operator API. The default is its address.
    #[cfg_attr(feature = "clap", arg(long))]
    pub name: Option<String>,
    /// A file with the secret of the cluster, which encrypts the connections between its servers.
    #[cfg_attr(feature = "clap", arg(long, value_name = "FILE"))]
    pub secret_file: Option<PathBuf>,
    /// Instead of a secret, a directory with the certificates of this server.
    #[cfg_attr(feature = "clap", arg(long, value_name = "DIR"))]
    pub tls: Option<PathBuf>,
    /// The name of the cluster in the certificates.
    #[cfg_attr(feature = "clap", arg(long, value_name = "NAME"))]
    pub tls_cluster: Option<String>,
    /// Use neither a secret nor certificates, because no other host can reach the peer port.
    #[cfg_attr(feature = "clap", arg(long))]
    pub trust_network: bool,
    /// The tiebreaker of a cluster with two servers: a shared directory, or an HTTP URL.
    #[cfg_attr(feature = "clap", arg(long, value_name = "DIR|URL"))]
    pub witness: Option<String>,
    /// A file with the token for the URL of the witness.
    #[cfg_attr(feature = "clap", arg(long, value_name = "FILE"))]
    pub witness_token_file: Option<PathBuf>,
    /// Apply every command exactly once, also if the leader fails.
    #[cfg_attr(feature = "clap", arg(long))]
    pub exactly_once: bool,
    /// Do not start unless this file exists. A relative path begins at the data directory.
    #[cfg_attr(feature = "clap", arg(long, value_name = "FILE"))]
    pub require_marker_file: Option<PathBuf>,
    /// Only [`Self::in_memory`] sets this, so that no file or flag can.
    #[cfg_attr(feature = "clap", arg(skip))]
    #[serde(skip)]
    is_in_memory: bool,
}

impl ServerOptions {
    /// Returns the options of a single server that keeps its data in memory, for tests.
    #[must_use]
    pub fn in_memory() -> Self {
        Self { single_server: true, is_in_memory: true, ..Self::default() }
    }

    /// Sets the stores, the transport, the cluster and the witness of a node. If a setting is
    /// missing or invalid, the start of the node returns the error.
    #[must_use]
    pub fn apply<H>(&self, builder: Builder<H>) -> Builder<H> {
        let builder = self.add_cluster(builder);
        let builder = self.add_stores(builder);
        let mut builder = self.add_witness(builder);

        if let Some(name) = &self.name {
            builder = builder.name(name);
        }
        if let Some(path) = &self.require_marker_file {
            builder = builder.require_marker_file(path);
        }
        if self.exactly_once {
            builder = builder.exactly_once();
        }
        if self.tls.is_some() != self.tls_cluster.is_some() {
            builder = builder.invalid_option("tls", "and tls_cluster must be set together");
        }
        builder.transport(self.tcp())
    }

    /// Returns the transport. To change it, pass the result to the builder after
    /// [`apply`](Self::apply).
    #[must_use]
    pub fn tcp(&self) -> Tcp {
        let mut tcp = Tcp::listen(self.peer_listen.as_deref().unwrap_or("127.0.0.1:0"));
        if let Some(address) = &self.peer_advertise {
            tcp = tcp.advertise(address);
        }

        tcp.secret_file.clone_from(&self.secret_file);
        if let (Some(directory), Some(cluster)) = (&self.tls, &self.tls_cluster) {
            tcp = tcp.tls(Tls::new(cluster, directory));
        }
        if self.trust_network {
            tcp = tcp.trust_network();
        }
        tcp
    }

    fn add_cluster<H>(&self, builder: Builder<H>) -> Builder<H> {
        if self.single_server {
            // The builder rejects a single server with a list.
            return builder.single_server().cluster(&self.cluster);
        }
        if self.cluster.is_empty() {
            return builder.invalid_option("cluster", "must be set (--cluster or --single-server)");
        }
        if self.peer_listen.is_none() {
            return builder.invalid_option("peer_listen", "must be set (--peer-listen)");
        }
        builder.cluster(&self.cluster)
    }

    fn add_stores<H>(&self, builder: Builder<H>) -> Builder<H> {
        match &self.data_dir {
            Some(path) => builder.data_dir(path),
            None if self.is_in_memory => builder.in_memory(),
            None => builder.invalid_option("data_dir", "must be set (--data-dir)"),
        }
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

        let token = kontiki::read_text(path)?;
        let is_word = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_word || token.starts_with('#') {
            let rule = "the token must be one word of ASCII characters, without a comment";
            let reason = format!("{}: {rule}", path.display());
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }

        Ok(witness.with_token(token))
    }
}

#[cfg(all(test, feature = "clap"))]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Program {
        #[command(flatten)]
        server: ServerOptions,
    }

    #[test]
    fn each_flag_sets_its_field() {
        let line = "program --cluster a:1,b:1 --data-dir d --peer-listen l --peer-advertise a \
                    --single-server --witness w --witness-token-file t --exactly-once \
                    --require-marker-file m --name n --secret-file s --tls c --tls-cluster f \
                    --trust-network";
        let expected = ServerOptions {
            data_dir: Some("d".into()),
            peer_listen: Some("l".into()),
            peer_advertise: Some("a".into()),
            cluster: vec!["a:1".into(), "b:1".into()],
            single_server: true,
            witness: Some("w".into()),
            witness_token_file: Some("t".into()),
            exactly_once: true,
            name: Some("n".into()),
            secret_file: Some("s".into()),
            tls: Some("c".into()),
            tls_cluster: Some("f".into()),
            trust_network: true,
            require_marker_file: Some("m".into()),
            is_in_memory: false,
        };
        assert_eq!(Program::parse_from(line.split(' ')).server, expected);
        assert_eq!(Program::parse_from(["program"]).server, ServerOptions::default());
    }
}
