//! The key of the data of one replica.

use std::fmt;

use bytes::Bytes;

use crate::common::codec::{DecodeError, Encoder, Field, conversions};
use crate::common::id::NodeId;

/// The id under which the data of a replica is stored. The catalog has the id zero.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) struct LogKey([u8; 16]);

impl LogKey {
    /// The replica that stores which groups exist.
    pub(crate) const CATALOG: Self = Self([0; 16]);

    /// Returns the id of the replica, or `None` for the catalog.
    pub(crate) fn replica(self) -> Option<NodeId> {
        NodeId::from_bytes(self.0).ok()
    }

    /// Parses the form in which keys are printed.
    #[cfg(test)]
    pub(super) fn parse(text: &str) -> Option<Self> {
        let key = Self(u128::from_str_radix(text, 16).ok()?.to_be_bytes());
        (key.to_string() == text).then_some(key)
    }
}

conversions! { LogKey => [u8; 16] { |key| key.0, |key| Ok(Self(key)) } }

impl From<NodeId> for LogKey {
    fn from(id: NodeId) -> Self {
        Self(id.to_bytes())
    }
}

/// Prints 32 hexadecimal digits, for file names.
impl fmt::Display for LogKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}
