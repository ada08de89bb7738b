//! Operators that create, move and remove groups.

use std::sync::Arc;
use std::time::Duration;

use kontiki::host::{GroupError, Host};
use kontiki::runtime::Runtime as _;
use kontiki::{GroupId, NodeId, ProposeError};

use super::GroupChange;
use crate::cluster::Cluster;
use crate::history::{Call, Done, Request, Response};
use crate::plan::Fault;

/// What an operation has done to the catalog.
enum Effect {
    /// It took effect, or found that it has nothing to do.
    Done(Response),
    Nothing,
    Unknown,
}

impl Cluster {
    /// Executes an operation on a group at a random server.
    pub(crate) async fn operate_on_group(self: Arc<Self>, operation: Fault) {
        match operation {
            Fault::BackUpGroups { server } => self.start_backup(server),
            Fault::CreateGroup { group, servers } => self.create_group(group, &servers).await,
            Fault::PlaceGroup { group, servers } => _ = self.place_group(group, &servers).await,
            Fault::RemoveGroup { group } => self.remove_group(group).await,
            Fault::TransferGroup { group, via, to } => self.transfer_group(group, via, to).await,
            _ => {}
        }
    }

    /// Creates a Raft group with a checker of its own, on `servers` or, if that is empty, on
    /// servers that kontiki selects.
    async fn create_group(&self, group: u64, servers: &[u64]) {
        let Some(host) = self.any_host() else { return };
        // The simulator models each group as a cluster of its own on the same servers. Its checker
        // must permit membership changes that no operator has requested.
        let group_cluster = self.other_group();
        group_cluster.checker.members_change_themselves();
        group_cluster.checker.keep_trace_like(&self.checker);
        let Some(creation_id) = self.groups.add(group, group_cluster) else { return };

        // A group number can be reused after a removal, but `creation_id` is unique. It serves as
        // the name of the state machine's kind, by which each new replica finds its checker.
        let kind = creation_id.to_string();
        let servers = self.ids(servers);
        let creating = async {
            // Backups must contain the group from its creation until another removal begins.
            let removals_before = self.groups.lock().existence.removals(group);
            match &servers[..] {
                [] => host.create(GroupId(group), &kind).await,
                _ => host.create_on(GroupId(group), &kind, &servers).await,
            }?;
            self.groups.lock().existence.created(group, removals_before);
            Ok(())
        };

        // The list of groups (the catalog) is checked for linearizability as a key-value store, in
        // which a creation is a compare-and-set on an empty key.
        let call = Call::CompareAndSet { expected: None, value: creation_id };
        self.change_catalog(&host, group, call, creating, |error| match error {
            GroupError::Exists { .. } => Effect::Done(Response::Refused),
            GroupError::Propose(error) => effect_of_failed_proposal(error),
            GroupError::Invalid { .. }
            | GroupError::UnknownKind { .. }
            | GroupError::UnknownServer { .. } => Effect::Nothing,
            // The group was created, but has not formed yet, or was already removed.
            _ => Effect::Done(Response::Applied),
        })
        .await;
    }

    /// Removes a group.
    pub(crate) async fn remove_group(&self, group: u64) {
        for current in self.current_groups().iter().filter(|current| current.number == group) {
            current.cluster.checker.removal_requested();
        }

        let Some(host) = self.any_host() else { return };
        self.groups.change(group, GroupChange::Removal);
        self.groups.lock().existence.removal_began(group);

        let removing = host.remove(GroupId(group));
        self.change_catalog(&host, group, Call::Delete, removing, |error| match error {
            GroupError::NotFound { .. } => Effect::Done(Response::Found { value: None }),
            GroupError::Propose(error) => effect_of_failed_proposal(error),
            // The catalog could not be read, so nothing was proposed.
            _ => Effect::Nothing,
        })
        .await;
        self.groups.lock().existence.removal_ended(group);
    }

    /// Awaits the creation or removal of a group, and records it for the linearizability check of
    /// the catalog, the replicated list of groups.
    ///
    /// `call` describes `operation` as an access to the key `group`. If the operation returns an
    /// error, `effect_of` tells whether it has taken effect.
    async fn change_catalog(
        &self,
        host: &Host,
        group: u64,
        call: Call,
        operation: impl Future<Output = Result<(), GroupError>>,
        effect_of: impl FnOnce(&GroupError) -> Effect,
    ) {
        let id = host.raft().id();
        self.checker.note(|| format!("operator begins at server {id}: {call} at group {group}"));
        let operator_client = 0;
        let request = Request { client: operator_client, key: group, call };
        let history_entry = self.history().invoke(self.sim.elapsed(), request);
        let result = self.call_within(MAX_OPERATION, id, "a change of groups", operation).await;
        self.checker.note(|| format!("operator receives for {call} at group {group}: {result:?}"));

        let effect = match &result {
            Some(Ok(())) => Effect::Done(Response::Applied),
            Some(Err(error)) => effect_of(error),
            // The call has not returned in time.
            None => Effect::Unknown,
        };
        let at = self.sim.elapsed();
        match effect {
            Effect::Done(response) => {
                // Operations on the catalog report no log index.
                self.history().done(history_entry, Done { at, response, index: 0 });
            }
            Effect::Nothing => self.history().not_applied(history_entry, at),
            Effect::Unknown => {}
        }

        self.checker.sometimes(match (call, result) {
            (Call::Delete, Some(Ok(()))) => "a group was removed",
            (_, Some(Ok(()))) => "a group was created",
            _ => "a change of groups failed",
        });
    }

    /// Moves a group, and repeats the request while it may not have reached the catalog.
    pub(crate) async fn place_group_with_retries(self: Arc<Self>, group: u64, servers: Vec<u64>) {
        while let Some(Err(GroupError::Propose(_) | GroupError::Read(_))) =
            self.place_group(group, &servers).await
        {
            self.wait_election_timeout().await;
        }
    }

    pub(crate) async fn place_group(
        &self,
        group: u64,
        servers: &[u64],
    ) -> Option<Result<(), GroupError>> {
        let host = self.any_host()?;
        self.groups.change(group, GroupChange::Move);
        let servers = self.ids(servers);
        let placing = host.place(GroupId(group), &servers);
        let placed = self.call_within(MAX_OPERATION, host.raft().id(), "a move", placing).await;
        self.checker.note(|| format!("operator moves group {group} to {servers:?}: {placed:?}"));
        if let Some(Ok(())) = placed {
            self.checker.sometimes("a group was moved");
        }
        placed
    }

    async fn transfer_group(&self, number: u64, via: u64, to: u64) {
        let Some(host) = self.groups.host(via) else { return };
        let statuses = host.groups();
        let status = statuses.iter().find(|status| status.id == GroupId(number));
        if let Some(group) = status.and_then(|status| self.groups.of_status(status)) {
            group.cluster.transfer(via, group.cluster.id(to)).await;
        }
    }

    pub(crate) fn any_host(&self) -> Option<Host> {
        let mut hosts = self.groups.hosts();
        let pick = usize::try_from(self.sim.process(0).random() >> 1).unwrap_or(0);
        if hosts.is_empty() {
            return None;
        }
        let (_, host) = hosts.swap_remove(pick % hosts.len());
        Some(host)
    }

    fn ids(&self, servers: &[u64]) -> Vec<NodeId> {
        servers.iter().map(|n| self.id(*n)).collect()
    }
}

fn effect_of_failed_proposal(error: &ProposeError) -> Effect {
    if error.is_not_applied() { Effect::Nothing } else { Effect::Unknown }
}

/// The maximum duration of an operation. A host waits for up to a minute until a group has the
/// requested members.
const MAX_OPERATION: Duration = Duration::from_secs(100);
