//! The transports between the nodes.

use kontiki::transport::Bind;
use kontiki_examples::front::Front;
use kontiki_examples::output::Failure;
use kontiki_transport_http::Http;
use kontiki_transport_tcp::Tcp;

use crate::cluster::NodeSettings;
#[cfg(feature = "encryption")]
use crate::encrypted::Encrypted;

#[derive(Clone, Copy)]
pub(crate) enum Transport {
    Http,
    Quic,
    Tcp,
    Tls,
}

/// The transport of all nodes. Those with certificates need many more crates, so they are compiled
/// when they are used for the first time.
pub(crate) enum Links {
    #[cfg(feature = "encryption")]
    Encrypted(Encrypted),
    Http,
    Tcp,
}

impl Links {
    pub(crate) fn new(transport: Transport) -> Result<Self, Failure> {
        Ok(match transport {
            #[cfg(feature = "encryption")]
            Transport::Quic => Self::Encrypted(Encrypted::with_quic()?),
            #[cfg(feature = "encryption")]
            Transport::Tls => Self::Encrypted(Encrypted::with_tcp()?),
            #[cfg(not(feature = "encryption"))]
            Transport::Quic | Transport::Tls => return Err(crate::recompile::run_with_encryption()),
            Transport::Http => Self::Http,
            Transport::Tcp => Self::Tcp,
        })
    }

    /// Returns the transport for a node, whose HTTP server uses `front`.
    pub(crate) fn transport(&self, node: &NodeSettings, front: &Front) -> Box<dyn Bind> {
        match self {
            #[cfg(feature = "encryption")]
            Self::Encrypted(encrypted) => encrypted.transport(node),
            Self::Http => {
                // In production, read the secret from a file.
                let http = Http::new("the secret of the demo").advertise(&node.http);
                front.serve_peers(http.handler());
                Box::new(http)
            }
            Self::Tcp => Box::new(Tcp::listen(&node.listen)),
        }
    }
}
