//! Decides which addresses a transport may use: others must be able to dial them, and beyond
//! loopback, something must protect the connections.

use std::net::{Ipv6Addr, SocketAddr};

use kontiki::runtime::{Net, Runtime};
use kontiki::transport::{TransportError, is_loopback};

use crate::TcpConfig;

pub(crate) struct AddressRules {
    listener: ListenerKind,
    /// Whether the sockets authenticate their peers, or the application trusts the network.
    may_leave_machine: bool,
    needs_host_and_port: bool,
}

enum ListenerKind {
    Loopback,
    /// Any other address. Sockets of the application may use any network.
    Network,
    UnixSocket,
}

impl AddressRules {
    /// Returns the rules for a transport that listens on `address`, or an error if it must not.
    pub(crate) fn new(
        runtime: &dyn Runtime,
        net: &dyn Net,
        address: &str,
        config: &TcpConfig,
    ) -> Result<Self, TransportError> {
        let listener = if is_loopback(address) {
            ListenerKind::Loopback
        } else if !runtime.is_simulated() && is_unix_socket(address) {
            ListenerKind::UnixSocket
        } else {
            ListenerKind::Network
        };
        let may_leave_machine =
            net.authenticates_peers() || config.trust_network || runtime.is_simulated();

        let needs_host_and_port = net.needs_host_and_port();
        let rules = Self { listener, may_leave_machine, needs_host_and_port };
        rules.check_protection(address)?;
        Ok(rules)
    }

    /// Checks the address at which this or another server is reached.
    pub(crate) fn check(&self, address: &str) -> Result<(), TransportError> {
        // A `Host` checks only the size of the messages of its groups.
        if address.is_empty() {
            return Ok(());
        }
        if !self.is_dialable(address) {
            return Err(TransportError::BadAddress { address: address.to_owned() });
        }
        self.check_protection(address)
    }

    /// Returns whether both the listener and the server at `address` are limited to this machine.
    pub(crate) fn is_local(&self, address: &str) -> bool {
        match self.listener {
            ListenerKind::Loopback => is_loopback(address),
            ListenerKind::Network => false,
            // The file of another server may not exist yet. A network address leads to a proxy.
            ListenerKind::UnixSocket => is_loopback(address) || !is_network_address(address),
        }
    }

    fn check_protection(&self, address: &str) -> Result<(), TransportError> {
        if !self.may_leave_machine && !self.is_local(address) {
            return Err(TransportError::Unprotected { address: address.to_owned() });
        }
        Ok(())
    }

    fn is_dialable(&self, address: &str) -> bool {
        if let Ok(socket) = address.parse::<SocketAddr>() {
            return !socket.ip().to_canonical().is_unspecified() && socket.port() != 0;
        }
        if self.needs_host_and_port {
            return is_name_with_port(address);
        }

        // Other sockets may have any addresses, for example paths.
        !address.ends_with(":0") && !address.contains([',', ' ']) && !address.contains("://")
    }
}

fn is_network_address(address: &str) -> bool {
    address.parse::<SocketAddr>().is_ok() || is_name_with_port(address)
}

/// Returns whether the resolver of the system accepts `address`, which is no `SocketAddr`.
fn is_name_with_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_port = port.parse::<u16>().is_ok_and(|port| port != 0);

    let is_name = host.chars().all(|c| c.is_alphanumeric() || "-._".contains(c));
    // A name that ends with a number is a mistyped IPv4 address, such as 10.0.0.256.
    let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default();
    let ends_with_number = last_label.bytes().all(|byte| byte.is_ascii_digit());
    // An IPv6 address may lack its brackets, or have the name of an interface.
    let ip = host.trim_matches(['[', ']']).split('%').next().unwrap_or_default();
    let is_ipv6 = ip.parse::<Ipv6Addr>().is_ok_and(|ip| !ip.is_unspecified());

    is_port && ((is_name && !ends_with_number) || is_ipv6)
}

#[cfg(unix)]
fn is_unix_socket(path: &str) -> bool {
    use std::os::unix::fs::FileTypeExt as _;
    std::path::Path::new(path).metadata().is_ok_and(|file| file.file_type().is_socket())
}

#[cfg(not(unix))]
fn is_unix_socket(_: &str) -> bool {
    false
}
