//! Counts messages and rejected connections.

use std::collections::BTreeMap;

use kontiki::transport::{ConnectionCounters, RejectionStats, Traffic};

use crate::last_error::LastError;

#[derive(Default)]
pub(crate) struct Stats {
    pub(crate) sent: Traffic,
    pub(crate) received: Traffic,
    pub(crate) counters: ConnectionCounters,
    /// The error of the listener, until it accepts a connection.
    pub(crate) accept_error: LastError,
    /// The number of rejections by host and reason.
    rejections: BTreeMap<(String, &'static str), u64>,
}

/// The reason why a connection was rejected or closed.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rejection {
    BadFrame,
    BadHandshake,
    Evicted,
    Expired,
    Forged,
    Stalled,
    TooMany,
    WrongCluster,
    WrongGroup,
    WrongName,
    WrongNode,
    WrongVersion,
}

impl Rejection {
    /// Returns the name of the counter.
    pub(crate) fn name(self) -> &'static str {
        self.counter(&mut ConnectionCounters::default()).0
    }

    /// Returns the counter for this reason, and its name.
    fn counter(self, counters: &mut ConnectionCounters) -> (&'static str, &mut u64) {
        match self {
            Self::BadFrame => ("bad_frames", &mut counters.bad_frames),
            Self::BadHandshake => ("bad_handshakes", &mut counters.bad_handshakes),
            Self::Evicted => ("evicted", &mut counters.evicted),
            Self::Expired => ("expired", &mut counters.expired),
            Self::Forged => ("forged_messages", &mut counters.forged_messages),
            Self::Stalled => ("stalled", &mut counters.stalled),
            Self::TooMany => ("rejected_connections", &mut counters.rejected_connections),
            Self::WrongCluster => ("wrong_cluster", &mut counters.wrong_cluster),
            Self::WrongGroup => ("wrong_group", &mut counters.wrong_group),
            Self::WrongName => ("wrong_name", &mut counters.wrong_name),
            Self::WrongNode => ("wrong_node", &mut counters.wrong_node),
            Self::WrongVersion => ("wrong_version", &mut counters.wrong_version),
        }
    }
}

impl Stats {
    /// Counts a connection from `host` that was rejected or closed.
    pub(crate) fn reject(&mut self, host: &str, reason: Rejection) {
        let (name, counter) = reason.counter(&mut self.counters);
        *counter += 1;

        let key = (host.to_owned(), name);
        if self.rejections.len() >= MAX_REJECTIONS && !self.rejections.contains_key(&key) {
            // Any number of hosts may connect. Those with the most rejections are the interesting
            // ones.
            let fewest = self.rejections.iter().min_by_key(|(_, count)| **count);
            if let Some(fewest) = fewest.map(|(key, _)| key.clone()) {
                self.rejections.remove(&fewest);
            }
        }
        *self.rejections.entry(key).or_default() += 1;
    }

    pub(crate) fn rejections(&self) -> Vec<RejectionStats> {
        self.rejections
            .iter()
            .map(|((host, reason), &count)| RejectionStats { host: host.clone(), reason, count })
            .collect()
    }
}

/// Returns the host in the address of a peer.
pub(crate) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// The maximum number of entries in the list of rejections.
const MAX_REJECTIONS: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_of_rejections_is_limited() {
        let mut stats = Stats::default();
        for n in 0..1_000 {
            stats.reject("frequent", Rejection::BadFrame);
            stats.reject(&format!("host-{n}"), Rejection::BadHandshake);
        }
        let rejections = stats.rejections();
        assert_eq!(rejections.len(), MAX_REJECTIONS);
        let frequent = rejections.iter().find(|other| other.host == "frequent");
        assert_eq!(frequent.map(|other| (other.reason, other.count)), Some(("bad_frames", 1_000)));
        assert_eq!(stats.counters.bad_handshakes, 1_000);
    }
}
