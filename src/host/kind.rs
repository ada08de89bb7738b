//! The kinds of groups that an application supports.

use std::any::{Any, TypeId};
use std::fmt;
use std::sync::Arc;

use crate::common::id::{GroupId, NodeId};
use crate::config::{Config, ConfigError};
use crate::handle::Raft;
use crate::parts::Parts;
use crate::state::machine::StateMachine;
use crate::typed::{self, Node, State};

/// A kind of groups: the type of their state, and their settings.
///
/// The catalog stores the name of the kind of each group. A server opens a group only if the
/// application has a kind with this name, so add a new kind to all servers before you use it.
pub struct Kind {
    pub(super) name: String,
    pub(super) open: Open,
    version: u32,
    /// The number of replicas that a new group should have.
    pub(super) size: usize,
    changes: Vec<ConfigChange>,
    /// The type of the handles of these groups.
    handle: TypeId,
    /// The callbacks for a started replica, each with the type of the handle that it expects.
    on_start: Vec<(TypeId, OnStart)>,
    pub(super) wrap: Box<dyn Fn(Parts) -> Parts + Send + Sync>,
}

type Open = Box<dyn Fn(GroupId, NodeId) -> Opened + Send + Sync>;
type OnStart = Box<dyn Fn(GroupId, &dyn Any) + Send + Sync>;
type IntoHandle = Box<dyn FnOnce(Raft) -> Box<dyn Any> + Send>;
type ConfigChange = Box<dyn Fn(&mut Config) + Send + Sync>;

/// A new state machine, and the handle of a typed state.
pub(super) struct Opened {
    pub(super) state_machine: Box<dyn StateMachine>,
    /// A [`typed::Shared`], or nothing.
    pub(super) state: Arc<dyn Any + Send + Sync>,
    pub(super) into_handle: IntoHandle,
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
            let shared = Arc::new(state.clone());
            let into_handle: IntoHandle = Box::new(|raft| Box::new(Node::new(raft, state)));
            Opened { state_machine, state: shared, into_handle }
        };

        Self {
            version: S::VERSION,
            handle: TypeId::of::<Node<S>>(),
            ..Self::with(name.into(), Box::new(open))
        }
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
            into_handle: Box::new(|raft| Box::new(raft)),
        };
        Self::with(name.into(), Box::new(open))
    }

    fn with(name: String, open: Open) -> Self {
        Self {
            name,
            open,
            version: 1,
            size: DEFAULT_SIZE,
            changes: Vec::new(),
            handle: TypeId::of::<Raft>(),
            on_start: Vec::new(),
            wrap: Box::new(|parts| parts),
        }
    }

    /// Sets the number of replicas of each new group. Default: 3. With fewer servers, a group has
    /// a replica on each of them, and gets others when servers join.
    #[must_use]
    pub fn replicas(mut self, count: usize) -> Self {
        self.size = count;
        self
    }

    /// Changes the settings of these groups. They begin with those of the `Host`, but a group
    /// caches only 1/16 of [`Config::max_log_cache_bytes`]. The `Host` determines the id, the
    /// address, the name, the priority and the limit on pending bytes.
    #[must_use]
    pub fn configure(mut self, change: impl Fn(&mut Config) + Send + Sync + 'static) -> Self {
        self.changes.push(Box::new(change));
        self
    }

    /// Calls `started` each time this server starts a replica of such a group, also after a restart
    /// and after the group has moved here. Spawn the [tasks](Node::spawn) of the group in it. They
    /// end when the replica stops or leaves.
    ///
    /// The handle is a [`Node`] for [`new`](Self::new), and a [`Raft`] for
    /// [`state_machine`](Self::state_machine). With another type, the `Host` does not start.
    ///
    /// ```
    /// # use kontiki::{Node, State, host::Kind};
    /// # fn kind<Shard: State + Default>() -> Kind {
    /// Kind::new("shard", |_| Shard::default()).on_start(|group, node: &Node<Shard>| {
    ///     node.spawn_while_leading(move |_node, leadership| async move {
    ///         println!("this server leads group {group} in term {}", leadership.term);
    ///     });
    /// })
    /// # }
    /// ```
    #[must_use]
    pub fn on_start<H: Any>(
        mut self,
        started: impl Fn(GroupId, &H) + Send + Sync + 'static,
    ) -> Self {
        let started = move |group, handle: &dyn Any| {
            started(group, handle.downcast_ref().expect("the host has checked the type"));
        };
        self.on_start.push((TypeId::of::<H>(), Box::new(started)));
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

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        if self.on_start.iter().all(|(handle, _)| *handle == self.handle) {
            return Ok(());
        }
        let rule = "must take a Node with the state of its kind, or a Raft for a state machine";
        Err(ConfigError { field: "on_start", rule })
    }

    pub(super) fn started(&self, group: GroupId, handle: &dyn Any) {
        for (_, started) in &self.on_start {
            started(group, handle);
        }
    }

    /// Returns the settings of a group of this kind.
    pub(super) fn config(&self, host: &Config) -> Config {
        let mut config = Config {
            application_version: self.version,
            max_log_cache_bytes: host.max_log_cache_bytes / CACHE_PART,
            ..host.clone()
        };
        for change in &self.changes {
            change(&mut config);
        }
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
