//! The names of servers in certificates.

use std::fmt;

/// The DNS names of the servers of a cluster. They differ only in the name of the server.
#[derive(Clone, Eq, PartialEq)]
pub(super) struct DnsNames {
    prefix: String,
    suffix: String,
}

impl DnsNames {
    /// `cluster` is the name of the cluster, or a pattern that contains [`PLACEHOLDER`].
    pub(super) fn new(cluster: &str) -> Self {
        match cluster.split_once(PLACEHOLDER) {
            Some((prefix, suffix)) => Self { prefix: prefix.to_owned(), suffix: suffix.to_owned() },
            None => Self { prefix: String::new(), suffix: format!(".{cluster}") },
        }
    }

    /// Returns the name of the server with this DNS name. It has no dot, because that would be a
    /// server of another cluster, such as `db-1.test.flags`. A name with a wildcard would be valid
    /// for every server.
    pub(super) fn node<'a>(&self, name: &'a str) -> Option<&'a str> {
        let node = name.strip_prefix(&*self.prefix)?.strip_suffix(&*self.suffix)?;
        (!node.is_empty() && !node.contains(['*', '.'])).then_some(node)
    }
}

impl fmt::Display for DnsNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{PLACEHOLDER}{}", self.prefix, self.suffix)
    }
}

impl fmt::Debug for DnsNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

const PLACEHOLDER: &str = "<node>";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_selects_the_name_of_the_server() {
        for (cluster, name, node) in [
            ("flags", "db-1.flags", Some("db-1")),
            ("flags", "db-1.test.flags", None),
            ("flags", "*.flags", None),
            ("flags", ".flags", None),
            ("raft-<node>.example.com", "raft-db-1.example.com", Some("db-1")),
            ("raft-<node>.example.com", "db-1.example.com", None),
            ("raft-<node>.example.com", "raft-.example.com", None),
        ] {
            assert_eq!(DnsNames::new(cluster).node(name), node, "{cluster}: {name}");
        }
    }
}
