//! Stores for the witness of a cluster with two servers.
//!
//! The [guide](crate::guide::witness) describes how a witness works, and its price.
//! [`SharedFolder`] uses a directory on a third machine, and `http::HttpWitness` an HTTP server.
//! For anything else, implement [`Witness`], and test it with
//! `kontiki_conformance::witness_tests!`.

use std::{fmt, io};

use async_trait::async_trait;
use bytes::Bytes;

mod memory;
#[cfg(feature = "storage-file")]
mod shared_folder;

pub use self::memory::MemoryWitness;
#[cfg(feature = "storage-file")]
pub use self::shared_folder::SharedFolder;

/// Stores small objects, and replaces one only if it has not changed.
///
/// **[`replace`](Self::replace) must be atomic and durable, for all clients together.** Otherwise,
/// both servers can lead. Everything else may fail: a read may be old, and an operation may take
/// any time, be repeated, take effect after an error, or return `false` although it has succeeded.
///
/// A node starts one operation at a time, and drops it after an election timeout. For short pauses
/// after a failure, an operation should take less than a fifth of this time. The methods must not
/// block the thread. Names consist of at most 64 ASCII letters, digits and hyphens, and contents
/// have about 100 bytes. [`Raft::may_stop`](crate::Raft::may_stop) tests the store beside the
/// operations of the node.
#[async_trait]
pub trait Witness: Send + Sync + 'static {
    /// Returns the content of an object and its tag, or `None` if the object does not exist.
    ///
    /// The content may be old, but it must be durable: a server that reads its own record relies on
    /// it. The tag changes with the content. Contents never repeat, so it may be their hash.
    ///
    /// # Errors
    ///
    /// Returns an error if the store cannot be reached.
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>>;

    /// Replaces the content of an object if it still has this tag. Without a tag, creates the
    /// object if it does not exist. Returns whether the content was stored.
    ///
    /// # Errors
    ///
    /// Returns an error if the outcome is unknown.
    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool>;
}

impl fmt::Debug for dyn Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Witness")
    }
}

/// A store is equal only to itself.
impl PartialEq for dyn Witness {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::addr_eq(self, other)
    }
}

/// Returns an error for a name that could lead out of a directory or a URL.
#[cfg(any(feature = "http", feature = "storage-file"))]
pub(crate) fn check_name(name: &str) -> io::Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    if (1..=64).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let message = format!("{name:?} is not a valid name for an object");
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

/// The maximum length of an object in the stores of this crate.
#[cfg(any(feature = "http", feature = "storage-file"))]
pub(crate) const MAX_OBJECT_BYTES: usize = 4 << 10;
