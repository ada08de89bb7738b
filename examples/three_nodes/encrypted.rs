//! Transports with certificates.

#[path = "../../cli/src/certificates.rs"]
mod certificates;

use kontiki::tls::Tls;
use kontiki::transport::Bind;
use kontiki_examples::output::Failure;
use kontiki_transport_quic::Quic;
use kontiki_transport_tcp::Tcp;
use tempfile::TempDir;

use self::certificates::Authority;
use crate::cluster::NodeSettings;

pub(crate) struct Encrypted {
    certificates: TempDir,
    is_quic: bool,
}

impl Encrypted {
    pub(crate) fn with_quic() -> Result<Self, Failure> {
        Ok(Self { certificates: issue_certificates()?, is_quic: true })
    }

    pub(crate) fn with_tcp() -> Result<Self, Failure> {
        Ok(Self { certificates: issue_certificates()?, is_quic: false })
    }

    pub(crate) fn transport(&self, node: &NodeSettings) -> Box<dyn Bind> {
        let tls = Tls::new("demo", self.certificates.path().join(&node.name));
        if self.is_quic {
            Box::new(Quic::listen(&node.listen, tls))
        } else {
            Box::new(Tcp::listen(&node.listen).tls(tls))
        }
    }
}

/// Creates a directory with a certificate for each node.
fn issue_certificates() -> Result<TempDir, Failure> {
    let directory = tempfile::tempdir()?;
    let authority = Authority::new("three_nodes")?;
    for name in ["n1", "n2", "n3"] {
        let issued =
            authority.issue(&directory.path().join(name), vec![format!("{name}.demo")], 2099);
        issued.map_err(|error| error.to_string())?;
    }
    Ok(directory)
}
