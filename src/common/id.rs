//! Identifiers of servers, clusters, groups and log entries.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

/// The id of a server: a UUID, printed in lower case.
///
/// A server keeps its id as long as it keeps its log. A server that lost its log needs a new id,
/// because it has forgotten votes and acknowledgements that the cluster relies on.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct NodeId(Uuid);

impl NodeId {
    /// Creates an id from 16 bytes.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidId::ZeroPrefix`] if the first eight bytes are zero. The consensus engine
    /// uses them as a number and reserves zero.
    pub fn from_bytes(bytes: [u8; 16]) -> Result<Self, InvalidId> {
        if bytes[..8] == [0; 8] {
            return Err(InvalidId::ZeroPrefix);
        }
        Ok(Self(Uuid::from_bytes(bytes)))
    }

    /// Returns the first eight bytes as a number, which identifies this server in the consensus
    /// engine. Never zero.
    #[must_use]
    pub fn raft_id(self) -> u64 {
        (u128::from_be_bytes(self.to_bytes()) >> 64) as u64
    }

    /// Returns the [`raft_id`](Self::raft_id) with the type that the library uses internally.
    pub(crate) fn to_raft(self) -> RaftId {
        RaftId(self.raft_id())
    }
}

/// Creates an id with `number` in its first eight bytes, for tests and examples. 0 gives the same
/// id as 1, because no server can have the id 0.
impl From<u64> for NodeId {
    fn from(number: u64) -> Self {
        Self(Uuid::from_u64_pair(number.max(1), 0))
    }
}

impl FromStr for NodeId {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        Self::from_bytes(parse_uuid(text)?.into_bytes())
    }
}

/// The id of a server or a witness in the consensus engine; see [`NodeId::raft_id`].
///
/// The engine and the stored formats write 0 for "no server". Other code uses an `Option`.
#[derive(Clone, Copy, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(crate) struct RaftId(pub(crate) u64);

impl RaftId {
    /// Converts a number of the engine or of a stored format. Returns `None` for 0.
    pub(crate) fn new(number: u64) -> Option<Self> {
        (number != 0).then_some(Self(number))
    }

    /// Returns `false` for 0, which only corrupt data or a faulty peer uses as an id.
    pub(crate) fn is_valid(self) -> bool {
        self.0 != 0
    }

    /// Returns an id with this prefix. It stands in for a witness, or for a server whose whole id
    /// is unknown.
    pub(crate) fn to_node(self) -> NodeId {
        NodeId::from(self.0)
    }
}

impl fmt::Debug for RaftId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// The id of a cluster: a UUID, created when the cluster is formed.
///
/// Each handshake contains it. This way, a server rejects connections from servers of another
/// cluster that reuse an address.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct ClusterId(Uuid);

impl ClusterId {
    /// The id that an uninitialized server reports.
    pub const NIL: Self = Self(Uuid::from_bytes([0; 16]));

    /// Returns whether this is [`NIL`](Self::NIL), which belongs to no cluster.
    #[must_use]
    pub fn is_nil(self) -> bool {
        self == Self::NIL
    }
}

/// The id of a [session](crate::Raft::register_session): a random UUID.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct SessionId(Uuid);

/// Implements the ids that can be any UUID.
macro_rules! any_uuids {
    ($($id:ident),+) => {$(
        impl $id {
            /// Creates an id from 16 bytes.
            #[must_use]
            pub fn from_bytes(bytes: [u8; 16]) -> Self {
                Self(Uuid::from_bytes(bytes))
            }
        }

        impl FromStr for $id {
            type Err = InvalidId;

            fn from_str(text: &str) -> Result<Self, InvalidId> {
                parse_uuid(text).map(Self)
            }
        }
    )+};
}

any_uuids!(ClusterId, SessionId);

/// Implements what all ids with a UUID have in common. With serde, an id is encoded as the text
/// that it prints, in every format.
macro_rules! uuids {
    ($($id:ident),+) => {$(
        impl $id {
            /// Creates a version 4 UUID from two random numbers.
            #[must_use]
            pub fn from_random(high: u64, low: u64) -> Self {
                Self(random_uuid(high, low))
            }

            /// Returns the 16 bytes.
            #[must_use]
            pub fn to_bytes(self) -> [u8; 16] {
                self.0.into_bytes()
            }
        }

        impl fmt::Display for $id {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        #[cfg(feature = "typed")]
        impl serde::Serialize for $id {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }

        #[cfg(feature = "typed")]
        impl<'de> serde::Deserialize<'de> for $id {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
            }
        }
    )+};
}

uuids!(ClusterId, NodeId, SessionId);

/// Identifies a Raft group, for clusters that run several groups. 0 if there is only one.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "typed", derive(serde::Deserialize, serde::Serialize), serde(transparent))]
#[expect(clippy::exhaustive_structs, reason = "a number with a name")]
#[doc(alias("ShardID"))]
pub struct GroupId(pub u64);

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The position of a command or of another entry in the log, and the term in which it was proposed.
///
/// Positions are unique and increase, but they do not count commands. Up to 4,096 commands share
/// one log entry, and each of them needs its own position. An entry therefore takes 4,096
/// positions, even if it has only one command or is internal. So the first write to a new cluster
/// may have a position such as 8198, and the next one 12294. Compare positions to order commands,
/// but do not subtract them.
///
/// In a `LogStore`, this type identifies entries instead, and these have consecutive indexes.
#[derive(Clone, Copy, Debug, Default, Eq, Hash, Ord, PartialEq, PartialOrd)]
#[cfg_attr(feature = "typed", derive(serde::Deserialize, serde::Serialize))]
#[expect(
    clippy::exhaustive_structs,
    reason = "users create it with a struct literal; Raft has no third field"
)]
pub struct LogId {
    /// The term of the leader that proposed it.
    pub term: u64,
    /// The position, or the index of the entry in a `LogStore`. 0 is before the first one.
    pub index: u64,
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.term, self.index)
    }
}

/// Parses the form in which positions are printed: `TERM:INDEX`.
impl FromStr for LogId {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        let (term, index) = text.split_once(':').ok_or(InvalidId::MalformedPosition)?;
        let term = term.parse().map_err(|_| InvalidId::MalformedPosition)?;
        let index = index.parse().map_err(|_| InvalidId::MalformedPosition)?;
        Ok(Self { term, index })
    }
}

/// The reason why text or bytes are not a valid id.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidId {
    /// A character is not a hexadecimal digit, or a dash is missing or misplaced.
    #[error("an id consists of hexadecimal digits in groups of 8-4-4-4-12")]
    Malformed,
    /// The text does not have 36 characters.
    #[error("an id has 36 characters, not {found}")]
    WrongLength {
        /// The length of the text in bytes.
        found: usize,
    },
    /// The first eight bytes of a server's id are zero.
    #[error("the first eight bytes of a server's id must not all be zero")]
    ZeroPrefix,
    /// The position of a log entry does not consist of two numbers with a colon in between.
    #[error("the position of a log entry has the form TERM:INDEX, for example 3:1200")]
    MalformedPosition,
}

/// Returns a UUID of version 4 with these random bits.
fn random_uuid(high: u64, low: u64) -> Uuid {
    let bytes = Uuid::from_u64_pair(high, low).into_bytes();
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}

fn parse_uuid(text: &str) -> Result<Uuid, InvalidId> {
    // The crate also accepts other forms, such as one without dashes.
    if text.len() != 36 {
        return Err(InvalidId::WrongLength { found: text.len() });
    }
    Uuid::try_parse(text).map_err(|_| InvalidId::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_id_can_be_parsed() {
        let id = NodeId::from_random(0x0123_4567_89ab_cdef, 0xfedc_ba98_7654_3210);
        assert_eq!(id.to_string(), "01234567-89ab-4def-bedc-ba9876543210");
        assert_eq!(id.to_string().parse(), Ok(id));
        assert_eq!(id.raft_id(), 0x0123_4567_89ab_4def);
        assert_eq!(NodeId::from(7).raft_id(), 7);
        assert_eq!(NodeId::from(7).to_string(), "00000000-0000-0007-0000-000000000000");
        let shown = format!("{:?}", NodeId::from(7));
        assert_eq!(shown, "NodeId(00000000-0000-0007-0000-000000000000)");
    }

    #[test]
    fn printed_position_can_be_parsed() {
        let at = LogId { term: 3, index: u64::MAX };
        assert_eq!(at.to_string().parse(), Ok(at));
        for text in ["", "3", "3:", ":3", "3:4:5", "3 4", "a:4", "3:18446744073709551616"] {
            assert_eq!(text.parse::<LogId>(), Err(InvalidId::MalformedPosition), "{text}");
        }
    }

    #[test]
    fn invalid_ids_are_rejected() {
        assert_eq!("7".parse::<NodeId>(), Err(InvalidId::WrongLength { found: 1 }));
        let nil = ClusterId::NIL.to_string();
        assert_eq!(nil.parse::<NodeId>(), Err(InvalidId::ZeroPrefix));
        assert_eq!(nil.parse(), Ok(ClusterId::NIL));
        let dashes = "0123456-789ab-4def-bedc-ba98765432100";
        assert_eq!(dashes[..36].parse::<NodeId>(), Err(InvalidId::Malformed));
        assert_eq!("é123456789ab-4def-bedc-ba98765432100".len(), 37);
    }
}
