//! The settings for HTTPS, with the names of Nomad's command line.

use std::error::Error;
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;

use clap::Args;
use kontiki::runtime::Net;
use kontiki::tls::HttpsClient;
use rustls_native_certs::{CertificateResult, load_certs_from_paths, load_native_certs};

/// Empty values count as missing, as in Nomad.
#[derive(Args, Clone, Default)]
pub(super) struct TlsOptions {
    /// A file with the certificate authority of the server, for HTTPS. By default, the authorities
    /// that the system trusts.
    #[arg(long, env = "NOMAD_CACERT", value_name = "FILE")]
    ca_cert: Option<OsString>,
    /// A directory with such files, which is used if there is no --ca-cert.
    #[arg(long, env = "NOMAD_CAPATH", value_name = "DIR")]
    ca_path: Option<OsString>,
    /// A file with the certificate of this client, for a proxy that requires one.
    #[arg(long, env = "NOMAD_CLIENT_CERT", value_name = "FILE")]
    client_cert: Option<OsString>,
    /// A file with the key of that certificate.
    #[arg(long, env = "NOMAD_CLIENT_KEY", value_name = "FILE")]
    client_key: Option<OsString>,
    /// The name in the certificate of the server, if it is not the host in the address.
    #[arg(long, env = "NOMAD_TLS_SERVER_NAME", value_name = "NAME")]
    tls_server_name: Option<String>,
}

impl TlsOptions {
    /// Returns sockets for HTTPS.
    pub(super) fn wrap(&self, net: Arc<dyn Net>) -> Result<Arc<dyn Net>, Box<dyn Error>> {
        let mut client = match (path(&self.ca_cert), path(&self.ca_path)) {
            (None, Some(directory)) => {
                let found = load_certs_from_paths(None, Some(directory));
                trusting_found(found, "check NOMAD_CAPATH or -ca-path")?
            }
            (file, _) => trusting_file_or_system(file, "-ca-cert")?,
        };

        match (path(&self.client_cert), path(&self.client_key)) {
            (Some(certificate), Some(key)) => client.set_identity(certificate, key),
            (None, None) => {}
            _ => return Err(INCOMPLETE_IDENTITY.into()),
        }
        if let Some(name) = self.tls_server_name.as_deref().filter(|name| !name.is_empty()) {
            client.set_server_name(name);
        }
        Ok(client.wrap(net)?)
    }
}

/// Returns a client that trusts the authorities in `ca_file`, or else those of the system.
/// `SSL_CERT_FILE` selects other ones, as for Go programs. `flag` is the flag that sets `ca_file`.
pub(crate) fn trusting_file_or_system(
    ca_file: Option<&Path>,
    flag: &str,
) -> Result<HttpsClient, Box<dyn Error>> {
    match ca_file {
        Some(file) => Ok(HttpsClient::trusting_file(file)?),
        None => Ok(trusting_found(load_native_certs(), &format!("set {flag}"))?),
    }
}

fn trusting_found(found: CertificateResult, advice: &str) -> Result<HttpsClient, String> {
    if found.certs.is_empty() {
        let cause = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
        return Err(format!("no trusted authorities were found{cause}: {advice}"));
    }
    Ok(HttpsClient::trusting(found.certs))
}

fn path(value: &Option<OsString>) -> Option<&Path> {
    value.as_ref().filter(|value| !value.is_empty()).map(Path::new)
}

const INCOMPLETE_IDENTITY: &str =
    "set both NOMAD_CLIENT_CERT and NOMAD_CLIENT_KEY, or -client-cert and -client-key";
