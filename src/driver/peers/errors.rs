//! The recent errors of the transport, as causes for the log and the status.

use std::collections::BTreeMap;

use crate::common::id::NodeId;
use crate::membership::Membership;
use crate::transport::TransportStats;

#[derive(Debug, Default)]
pub(crate) struct TransportErrors {
    receiving: Option<String>,
    sending: BTreeMap<NodeId, String>,
}

impl TransportErrors {
    /// `of_sends` has the errors that `Transport::send` has returned.
    pub(super) fn new(
        stats: TransportStats,
        of_sends: impl Iterator<Item = (NodeId, String)>,
    ) -> Self {
        let of_connections = stats.peers.into_iter().filter_map(|peer| peer.id.zip(peer.error));
        let sending = of_sends.chain(of_connections);
        Self {
            receiving: stats.error.as_deref().map(one_line),
            sending: sending.map(|(id, error)| (id, one_line(&error))).collect(),
        }
    }

    /// Returns the last error of sending to a server.
    pub(crate) fn of(&self, id: NodeId) -> Option<&str> {
        self.sending.get(&id).map(String::as_str)
    }

    /// Describes the error of receiving, and those of the `affected` members.
    pub(crate) fn describe(&self, membership: &Membership, affected: &[NodeId]) -> Option<String> {
        let mut parts = Vec::new();
        if let Some(error) = &self.receiving {
            parts.push(format!("receiving: {error}"));
        }
        for member in affected.iter().filter_map(|id| membership.member(*id)) {
            if let Some(error) = self.of(member.id) {
                parts.push(format!("sending to {}: {error}", member.label()));
            }
        }
        (!parts.is_empty()).then(|| parts.join("; "))
    }
}

/// Returns the beginning of an error on one line. It may contain a whole page of a proxy.
fn one_line(error: &str) -> String {
    let words = error.split(|char: char| char.is_whitespace() || char.is_control());
    let line = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ");
    line.chars().take(MAX_CHARS).collect()
}

const MAX_CHARS: usize = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_becomes_one_short_line() {
        assert_eq!(one_line("413:\r\n<html>\n\u{1b}]0;title"), "413: <html> ]0;title");
        assert_eq!(one_line(&"é".repeat(1_000)).chars().count(), MAX_CHARS);
    }
}
