//! Host names with several addresses, and lookups that take time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::iter::once;
use std::net::SocketAddr;
use std::time::Duration;

use super::Sim;

#[derive(Default)]
pub(super) struct HostNames {
    /// The addresses of each host that has others than its name.
    addresses: BTreeMap<String, Vec<String>>,
    /// The addresses that receive no packets.
    lost: BTreeSet<String>,
    lookup_time: Duration,
    lookups_fail: bool,
}

impl HostNames {
    /// Returns the duration of a lookup, and its result.
    pub(super) fn lookup(&self, address: &str) -> (Duration, io::Result<Vec<String>>) {
        if address.parse::<SocketAddr>().is_ok() {
            return (Duration::ZERO, Ok(vec![address.to_owned()]));
        }
        if self.lookups_fail {
            return (self.lookup_time, Err(io::Error::other("the name server has failed")));
        }

        let addresses = if let Some((host, port)) = address.rsplit_once(':')
            && let Some(ips) = self.addresses.get(host)
        {
            ips.iter().map(|ip| format!("{ip}:{port}")).collect()
        } else {
            vec![address.to_owned()]
        };
        (self.lookup_time, Ok(addresses))
    }

    /// Returns `address`, and then the same port at each host that has this IP address. Listeners
    /// have the names of hosts.
    pub(super) fn hosts(&self, address: &str) -> impl Iterator<Item = String> {
        let (ip, port) = address.rsplit_once(':').unwrap_or((address, ""));
        let named = self
            .addresses
            .iter()
            .filter(move |(_, ips)| ips.iter().any(|host_ip| host_ip == ip))
            .map(move |(host, _)| format!("{host}:{port}"));
        once(address.to_owned()).chain(named)
    }

    pub(super) fn is_lost(&self, address: &str) -> bool {
        address.rsplit_once(':').is_some_and(|(ip, _)| self.lost.contains(ip))
    }
}

impl Sim {
    /// Sets the IP addresses of a host, in the order in which a lookup returns them. IPv6 addresses
    /// have brackets. By default, the only address of a host is its name. The addresses can also be
    /// the names of other hosts.
    ///
    /// ```
    /// # let sim = kontiki::runtime::sim::Sim::new(1);
    /// sim.set_addresses("db-1", &["[2001:db8::1]", "10.0.0.1"]);
    /// sim.lose_packets_to("[2001:db8::1]", true);
    /// ```
    pub fn set_addresses(&self, host: &str, addresses: &[&str]) {
        let addresses = addresses.iter().map(|&address| address.to_owned()).collect();
        self.lock().net.names.addresses.insert(host.to_owned(), addresses);
    }

    /// Loses all packets to an IP address from now on, or stops doing so. New connections to it
    /// time out after two minutes. Open connections continue.
    pub fn lose_packets_to(&self, ip: &str, lost: bool) {
        let mut state = self.lock();
        let lost_ips = &mut state.net.names.lost;
        if lost {
            lost_ips.insert(ip.to_owned());
        } else {
            lost_ips.remove(ip);
        }
    }

    /// Lets all lookups of host names fail from now on, or work again.
    pub fn fail_lookups(&self, fail: bool) {
        self.lock().net.names.lookups_fail = fail;
    }

    /// Sets the duration of each lookup of a host name. Defaults to zero.
    pub fn set_lookup_time(&self, time: Duration) {
        self.lock().net.names.lookup_time = time;
    }
}
