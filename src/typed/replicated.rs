//! Replicates a type that exists already, and has its own lock.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::State;
use crate::common::id::LogId;
use crate::membership::Membership;
use crate::state::time::LogTime;

/// A type that changes itself through `&self`, for example behind a `Mutex`.
///
/// Unlike a [`State`], it may contain what cannot be cloned or stored, such as channels. Start a
/// node with [`Replicated::new`], and propose the calls that change the value. [The
/// guide](crate::guide::existing_applications) has an example.
///
/// # Implementing
///
/// `apply` runs on every server, and runs again when a server replays its log after a restart. It
/// must therefore have no side effects, such as sending mail.
///
/// Only the methods of this trait may change what [`snapshot`](Self::snapshot) returns, and they
/// must do so deterministically. The other parts of the value, and the responses, may differ
/// between servers. The items without a description are those of [`State`].
pub trait Replicate: Send + Sync + 'static {
    /// A call that changes the value.
    type Command: Serialize + DeserializeOwned + Send;
    /// The result of a call, at the server that has proposed it.
    type Response: Serialize + DeserializeOwned + Send;
    /// The replicated content of the value.
    type Snapshot: Serialize + DeserializeOwned + Send + Sync;

    /// See [`State::DROPPED_FIELDS`].
    const DROPPED_FIELDS: &'static [&'static str] = &[];
    /// See [`State::VERSION`].
    const VERSION: u32 = 1;

    /// Makes a call. Every server does so, and again when it applies its log after a restart.
    fn apply(&self, at: LogId, command: Self::Command) -> Self::Response;

    /// Returns a copy of the content. No command is applied during the call. It runs on a
    /// separate thread, without the context of the async runtime.
    fn snapshot(&self) -> Self::Snapshot;

    /// Replaces the whole content.
    fn restore(&self, snapshot: Self::Snapshot);

    /// See [`State::needs`]. A type with a higher version than 1 must implement this method, or the
    /// build fails:
    ///
    /// ```compile_fail,E0080
    /// struct Stock;
    ///
    /// impl kontiki::typed::Replicate for Stock {
    ///     const VERSION: u32 = 2;
    ///     type Command = u64;
    ///     type Response = ();
    ///     type Snapshot = ();
    ///
    ///     fn apply(&self, _: kontiki::LogId, _: u64) {}
    ///     fn snapshot(&self) {}
    ///     fn restore(&self, (): ()) {}
    /// }
    ///
    /// let _ = kontiki::typed::machine(kontiki::typed::Replicated::new(Stock));
    /// ```
    fn needs(_command: &Self::Command) -> u32 {
        const { assert!(Self::VERSION <= 1, "a `VERSION` above 1 requires the method `needs`") }
        1
    }

    /// See [`State::next_deadline`].
    fn next_deadline(&self) -> Option<LogTime> {
        None
    }

    /// See [`State::expire`].
    fn expire(&self, _at: LogId, _now: LogTime) {}

    /// See [`State::membership_changed`].
    fn membership_changed(&self, _at: LogId, _membership: &Membership) {}
}

/// The [`State`] of a type that implements [`Replicate`]. It dereferences to this type, so
/// [`Node::read`](super::Node::read) can call its methods.
///
/// The node clones and decodes this type for snapshots. Applications should not: a clone copies the
/// whole content, and a decoded one panics when it is dereferenced.
pub struct Replicated<T: Replicate> {
    /// `None` if it was decoded.
    value: Option<Arc<T>>,
    /// The content at the time at which it was cloned or encoded.
    content: Option<Arc<T::Snapshot>>,
}

impl<T: Replicate> Replicated<T> {
    /// Takes a value; [`From`] takes one in an `Arc`. Its content must be the same on all servers
    /// that form a cluster, and only one node may use it.
    pub fn new(value: T) -> Self {
        Arc::new(value).into()
    }

    /// Returns the value. If this is a clone, its copy of the content is outdated afterwards.
    fn for_change(&mut self) -> &T {
        self.content = None;
        self
    }

    fn content(&self) -> Arc<T::Snapshot> {
        self.content.clone().unwrap_or_else(|| Arc::new(T::snapshot(self)))
    }
}

impl<T: Replicate> From<Arc<T>> for Replicated<T> {
    fn from(value: Arc<T>) -> Self {
        Self { value: Some(value), content: None }
    }
}

impl<T: Replicate> State for Replicated<T> {
    type Command = T::Command;
    type Response = T::Response;

    const DROPPED_FIELDS: &'static [&'static str] = T::DROPPED_FIELDS;
    // Encoding would also copy the content first.
    const IS_CAPTURED_BY_CLONE: bool = true;
    const VERSION: u32 = T::VERSION;

    fn needs(command: &T::Command) -> u32 {
        T::needs(command)
    }

    fn apply(&mut self, at: LogId, command: T::Command) -> T::Response {
        T::apply(self.for_change(), at, command)
    }

    fn next_deadline(&self) -> Option<LogTime> {
        T::next_deadline(self)
    }

    fn expire(&mut self, at: LogId, now: LogTime) {
        T::expire(self.for_change(), at, now);
    }

    fn membership_changed(&mut self, at: LogId, membership: &Membership) {
        T::membership_changed(self.for_change(), at, membership);
    }

    fn replace_by_decoded(&mut self, decoded: Self) -> Option<Self> {
        let content = decoded.content.and_then(Arc::into_inner);
        T::restore(self.for_change(), content.expect("a decoded state has no clone"));
        None
    }
}

impl<T: Replicate> Deref for Replicated<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_deref().expect("only a node decodes a `Replicated`")
    }
}

impl<T: Replicate> Clone for Replicated<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), content: Some(self.content()) }
    }
}

impl<T: Replicate> Serialize for Replicated<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        T::Snapshot::serialize(&self.content(), serializer)
    }
}

impl<'de, T: Replicate> Deserialize<'de> for Replicated<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let content = T::Snapshot::deserialize(deserializer)?;
        Ok(Self { value: None, content: Some(Arc::new(content)) })
    }
}

impl<T: Replicate> fmt::Debug for Replicated<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replicated<{}>", std::any::type_name::<T>())
    }
}
