//! Keeps the entry of this server in the membership up to date. Servers that form a cluster from a
//! list of addresses also add their names in this way.

use std::time::{Duration, Instant};

use futures::FutureExt as _;

use crate::common::oneshot;
use crate::core::Core;
use crate::driver::context::NodeContext;
use crate::driver::env::Env;
use crate::driver::responder::{ChangeResult, Responder};
use crate::driver::shared::SharedNode;
use crate::membership::{Change, Member, MembershipError};
use crate::results::event::EventKind;
use crate::results::wire::Retry;

/// Updates the entry if the configuration has another name, address, metadata, priority or
/// version, for example after an upgrade.
#[derive(Debug)]
pub(crate) struct OwnEntry {
    next_attempt: Instant,
    /// Receives the result of the last attempt.
    pending: Option<oneshot::Receiver<ChangeResult>>,
    /// The last reported reason why an update was rejected.
    rejection: Option<MembershipError>,
}

impl OwnEntry {
    pub(crate) fn new(now: Instant) -> Self {
        Self { next_attempt: now, pending: None, rejection: None }
    }

    /// Returns the change that updates this server's entry in the membership (address, name,
    /// version and so on) to match its configuration, and the responder for the result. Returns
    /// `None` if the entry matches, or no attempt is due. Call this once per tick.
    pub(crate) fn next_change(
        &mut self,
        node: &NodeContext,
    ) -> Option<(Change, Responder<ChangeResult>)> {
        let has_leader = node.core.leader().is_some();
        if !has_leader {
            return None;
        }
        let wanted = wanted_entry(&node.core, &node.env)?;

        // Wait for the result of the last attempt before making another one.
        if let Some(pending) = &mut self.pending {
            let received = pending.now_or_never()?;
            // The sender is dropped if the request was dropped.
            let result = received.unwrap_or(Err(MembershipError::Unknown));
            self.pending = None;
            self.handle_result(result, node.now, &node.shared);
        }
        if node.now < self.next_attempt {
            return None;
        }

        let (responder, receiver) = Responder::local();
        self.pending = Some(receiver);
        Some((Change::Update(wanted), responder))
    }

    /// Reports an error that will probably recur, and delays the next attempt.
    fn handle_result(&mut self, result: ChangeResult, now: Instant, shared: &SharedNode) {
        let Err(error) = result else { return };
        if error.retry() != Retry::AfterFix {
            return;
        }

        self.next_attempt = now + PAUSE_AFTER_REJECTION;
        if self.rejection.as_ref() != Some(&error) {
            self.rejection = Some(error.clone());
            shared.record(EventKind::OutdatedEntry { reason: error });
        }
    }
}

/// Returns the entry that this server should have, if the membership has a different one.
pub(crate) fn wanted_entry(core: &Core, env: &Env) -> Option<Member> {
    let listed = core.membership().member(env.id)?;
    let mut wanted = listed.clone();

    // An empty address, name or metadata in the configuration keeps the listed value.
    let config = &env.config;
    if !config.address.is_empty() {
        wanted.address.clone_from(&config.address);
    }
    if !config.name.is_empty() {
        wanted.name.clone_from(&config.name);
    }
    if !config.metadata.is_empty() {
        wanted.metadata.clone_from(&config.metadata);
    }
    wanted.priority = config.priority;
    wanted.version = config.announced_version(core.membership().version());

    (wanted != *listed).then_some(wanted)
}

/// The delay after a rejected change. Another server may still have the address in the membership.
const PAUSE_AFTER_REJECTION: Duration = Duration::from_secs(2);
