//! Recognizes servers that other machines cannot reach.

use std::net::IpAddr;

/// Returns whether an address with a port, or a URL, names this machine. The transport defines the
/// format, so all other texts may be reachable. Not part of the API.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or_default();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => authority,
    };
    let host = host.trim_matches(['[', ']']);

    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_machine_is_loopback() {
        for own in ["127.0.0.1:1", "127.9.8.7:1", "[::1]:1", "localhost:1", "http://[::1]/raft"] {
            assert!(is_loopback(own), "{own}");
        }
        for other in ["", "a1", "0.0.0.0:1", "10.0.0.1:1", "localhost.example:1", "127.example:1"] {
            assert!(!is_loopback(other), "{other}");
        }
    }
}
