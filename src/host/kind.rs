//! The kinds of groups that a program supports.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use crate::common::id::{GroupId, NodeId};
use crate::config::Config;
use crate::handle::Parts;
use crate::state::machine::StateMachine;
use crate::typed::{self, State};

/// A kind of groups: the type of their state, and their settings.
///
/// The catalog stores the name of the kind of each group. A server opens a group only if the
/// program has a kind with this name, so add a new kind to all servers before you use it.
pub struct Kind {
    pub(super) name: String,
    pub(super) open: Open,
    version: u32,
    /// The number of replicas that a new group should have.
    pub(super) size: usize,
    changes: Vec<ConfigChange>,
    pub(super) wrap: Box<dyn Fn(Parts) -> Parts + Send + Sync>,
}

type Open = Box<dyn Fn(GroupId, NodeId) -> Opened + Send + Sync>;
type ConfigChange = Box<dyn Fn(&mut Config) + Send + Sync>;

/// A new state machine, and the handle of a typed state.
pub(super) struct Opened {
    pub(super) state_machine: Box<dyn StateMachine>,
    /// A [`typed::Shared`], or nothing.
    pub(super) state: Arc<dyn Any + Send + Sync>,
}

impl Kind {
    /// Creates a kind with a typed state. `initial` returns the first state of a group, which must
    /// be the same on all servers.
    pub fn new<S: State>(
        name: impl Into<String>,
        initial: impl Fn(GroupId) -> S + Send + Sync + 'static,
    ) -> Self {
        let open = move |group, _replica| {
            let (state_machine, state) = typed::machine(initial(group));
            Opened { state_machine, state: Arc::new(state) }
        };
        Self { version: S::VERSION, ..Self::with(name.into(), Box::new(open)) }
    }

    /// Creates a kind with any [`StateMachine`]. `open` gets the group and the id of the replica.
    ///
    /// A state machine that stores its own data names the place after the id of the replica, which
    /// is never used again. A replica that returns to a server begins without data. Delete it with
    /// [`HostBuilder::on_deleted`](super::HostBuilder::on_deleted).
    pub fn state_machine(
        name: impl Into<String>,
        open: impl Fn(GroupId, NodeId) -> Box<dyn StateMachine> + Send + Sync + 'static,
    ) -> Self {
        let open = move |group, replica| Opened {
            state_machine: open(group, replica),
            state: Arc::new(()),
        };
        Self::with(name.into(), Box::new(open))
    }

    fn with(name: String, open: Open) -> Self {
        let wrap = Box::new(|parts| parts);
        Self { name, open, version: 1, size: DEFAULT_SIZE, changes: Vec::new(), wrap }
    }

    /// Sets the number of replicas of each new group. Default: 3. With fewer servers, a group has
    /// a replica on each of them, and gets others when servers join.
    #[must_use]
    pub fn replicas(mut self, count: usize) -> Self {
        self.size = count;
        self
    }

    /// Changes the settings of these groups. They begin with those of the host, but a group caches
    /// only 1/16 of [`Config::max_log_cache_bytes`]. The host determines the id, the address, the
    /// name, the priority and the limit on pending bytes.
    #[must_use]
    pub fn configure(mut self, change: impl Fn(&mut Config) + Send + Sync + 'static) -> Self {
        self.changes.push(Box::new(change));
        self
    }

    /// Changes the components of each node before it starts. Only the simulator uses it. Not part
    /// of the API.
    #[doc(hidden)]
    #[must_use]
    pub fn wrap_parts(mut self, wrap: impl Fn(Parts) -> Parts + Send + Sync + 'static) -> Self {
        self.wrap = Box::new(wrap);
        self
    }

    /// Returns the settings of a group of this kind.
    pub(super) fn config(&self, host: &Config) -> Config {
        let mut config = Config {
            application_version: self.version,
            max_log_cache_bytes: host.max_log_cache_bytes / CACHE_PART,
            ..host.clone()
        };
        self.changes.iter().for_each(|change| change(&mut config));
        config
    }
}

impl fmt::Debug for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Kind").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The documentation of [`Kind::configure`] contains this number. Few groups are busy at the same
/// time, and entries that are not in memory are read from the log.
const CACHE_PART: u64 = 16;
/// The documentation of [`Kind::replicas`] contains this number.
const DEFAULT_SIZE: usize = 3;
