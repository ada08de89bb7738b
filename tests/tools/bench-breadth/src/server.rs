//! What a cluster needs from its servers, and the implementation for a typed [`Node`].

use std::path::PathBuf;

use kontiki::{BoxError, Node, Raft, State};
use kontiki_transport_tcp::Tcp;

use crate::runtime::{self, MAX_WAIT};

/// The handle of a durable server with default settings.
pub(crate) trait Server: Clone {
    /// Starts a server, which may not have a leader yet.
    async fn start(site: Site<'_>) -> Result<Self, BoxError>;

    /// Returns the Raft node of the server.
    fn raft(&self) -> &Raft;

    /// Waits until the server can serve requests.
    async fn wait_until_ready(&self) -> Result<(), BoxError> {
        Ok(self.raft().ready(MAX_WAIT).await?)
    }

    /// Shuts the server down cleanly.
    async fn stop(self) -> Result<(), BoxError> {
        Ok(self.raft().clone().shutdown().await?)
    }
}

/// The directory and the addresses of one server.
pub(crate) struct Site<'a> {
    pub(crate) data_dir: PathBuf,
    pub(crate) address: &'a str,
    /// The addresses of the initial members.
    pub(crate) cluster: &'a [String],
}

impl<S: Default + State> Server for Node<S> {
    async fn start(site: Site<'_>) -> Result<Self, BoxError> {
        let builder = Self::builder(runtime::current(), S::default())
            .data_dir(site.data_dir)
            .transport(Tcp::listen(site.address))
            .cluster(site.cluster)
            .exactly_once();
        Ok(builder.start().await?)
    }

    fn raft(&self) -> &Raft {
        self.raft()
    }

    async fn wait_until_ready(&self) -> Result<(), BoxError> {
        Ok(self.ready(MAX_WAIT).await?)
    }

    async fn stop(self) -> Result<(), BoxError> {
        Ok(self.shutdown().await?)
    }
}
