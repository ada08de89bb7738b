//! The id of a node that starts. Unless the id is fixed, the library reads it from the log or
//! chooses a new one, after the wrappers that report to the checker were created.

use std::fmt;
use std::sync::{Arc, OnceLock};

use kontiki::NodeId;

/// The id that the wrappers of one node share. The wrapper of the log learns it first.
#[derive(Clone)]
pub(crate) struct OwnId {
    id: Arc<OnceLock<NodeId>>,
    /// The id with which the machine has run last.
    previous: NodeId,
    on_known: Arc<dyn Fn(NodeId) + Send + Sync>,
}

impl OwnId {
    /// Returns an id that is part of the configuration.
    pub(crate) fn fixed(id: NodeId) -> Self {
        Self { id: Arc::new(id.into()), previous: id, on_known: Arc::new(|_| ()) }
    }

    /// Returns an id that the library has yet to read or choose, and that `on_known` receives then.
    pub(crate) fn unknown(
        previous: NodeId,
        on_known: impl Fn(NodeId) + Send + Sync + 'static,
    ) -> Self {
        Self { id: Arc::default(), previous, on_known: Arc::new(on_known) }
    }

    /// Records the id that the library has found in the log, or writes to it.
    pub(crate) fn set(&self, id: NodeId) {
        if self.id.set(id).is_ok() {
            (self.on_known)(id);
        }
    }

    /// Returns the id. While the log has none, returns the previous one, so that the checker
    /// notices a log that has lost its content.
    pub(crate) fn get(&self) -> NodeId {
        self.id.get().copied().unwrap_or(self.previous)
    }
}

impl fmt::Display for OwnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}
