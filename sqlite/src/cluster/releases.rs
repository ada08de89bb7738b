//! Compares the releases of the members, and records in the history what they have in common.

use std::collections::BTreeMap;

use kontiki::{NodeId, Peers, ProposeError};

use super::queries::{self, Query, Release};
use crate::envelope::Operation;
use crate::function_set::{Function, FunctionSet};
use crate::history::{Agreement, SeenScripts};
use crate::server::Server;
use crate::{Error, version};

/// The responses to one query.
pub(super) struct Releases {
    own_id: NodeId,
    /// Includes this server.
    by_member: BTreeMap<NodeId, Release>,
    /// The members that have not responded.
    silent: Vec<NodeId>,
    /// Those of them that the history knows, with the hash of the scripts that they had.
    scripts_of_silent: BTreeMap<NodeId, u64>,
    /// Whether the responding members can commit without the others.
    is_quorum: bool,
}

/// Returns whether the history differs from what this server would record.
pub(super) fn is_history_outdated(server: &Server) -> bool {
    if lacks_checksums(server) {
        return true;
    }
    let progress = server.progress();
    progress.history.functions.as_ref() != Some(&progress.own_functions)
}

/// Returns whether migrations have run before version 8, or before the file was imported.
fn lacks_checksums(server: &Server) -> bool {
    let progress = server.progress();
    let last = progress.schema_version.min(server.options.schema_version());
    (1..=last).any(|number| !progress.history.checksums.contains_key(&number))
}

/// Returns the hashes that the history has for the first `count` scripts of these members.
fn last_seen_scripts(server: &Server, members: &[NodeId], count: u32) -> BTreeMap<NodeId, u64> {
    let seen = &server.progress().history.seen_scripts;
    // The count has risen, so each member has announced another release since.
    if seen.count != count {
        return BTreeMap::new();
    }
    members.iter().filter_map(|id| Some((*id, *seen.hashes.get(&id.to_string())?))).collect()
}

impl Releases {
    /// Queries the members for their SQL functions and their first `script_count` migration
    /// scripts. Proposes to add what they have in common to the replicated history.
    pub(super) async fn compare(
        server: &Server,
        peers: &Peers,
        script_count: u32,
    ) -> Result<Self, Error> {
        let mut by_member = queries::send(peers, Query::Release(script_count)).await?;
        let status = peers.raft().status();
        by_member.insert(status.id, Release::of(server, script_count));

        let responds = |id| by_member.contains_key(&id);
        let members = status.membership.members().map(|member| member.id);
        let silent: Vec<NodeId> = members.filter(|id| !responds(*id)).collect();
        let scripts_of_silent = last_seen_scripts(server, &silent, script_count);

        // With a witness as the tiebreaker, a leader may commit without the other server.
        let is_quorum = peers.is_quorum(responds) || status.alone_since.is_some();
        let releases = Self { own_id: status.id, by_member, silent, scripts_of_silent, is_quorum };

        let agreement = releases.agreement(server, peers, script_count);
        if agreement != Agreement::default() {
            let json = serde_json::to_vec(&agreement).expect("its keys are strings");
            match server.propose(Operation::Record(&json)).await {
                // A tiny `max_command_bytes` must not prevent migrations that fit.
                Ok(_) | Err(Error::Propose(ProposeError::TooLarge { .. })) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(releases)
    }

    /// Returns the reason why a migration must not be proposed now. For its first attempt, the
    /// version of the application already shows that the rollout is complete. A corrected release
    /// has the same version, so a retry needs the response of each member.
    pub(super) fn obstacle(&self, is_retry: bool) -> Option<String> {
        if let Some(id) = self.member_with_other_scripts() {
            return Some(format!("server {id} has other scripts"));
        }

        // That member may have the fix for a harmful script, and only restart.
        let own_scripts = self.by_member[&self.own_id].scripts;
        let mut silent = self.scripts_of_silent.iter();
        if let Some((id, _)) = silent.find(|(_, scripts)| **scripts != own_scripts) {
            return Some(format!("server {id} had other scripts, and does not respond"));
        }
        if !is_retry {
            return None;
        }

        if let Some(id) = self.find(|own, other| own.functions != other.functions) {
            return Some(format!("server {id} has other functions"));
        }
        self.silent.first().map(|id| format!("server {id} does not respond"))
    }

    /// Returns the update for the replicated history: the checksums of the first `script_count`
    /// migrations, and the SQL functions that commands may use. A part stays empty if it needs no
    /// update, or if the responses do not justify one.
    fn agreement(&self, server: &Server, peers: &Peers, script_count: u32) -> Agreement {
        let mut agreement = Agreement::default();

        // Add missing checksums only if every member has confirmed the same scripts.
        if lacks_checksums(server)
            && self.silent.is_empty()
            && self.member_with_other_scripts().is_none()
        {
            agreement.checksums.extend(server.options.checksums.iter().take(script_count as usize));
        }

        let recorded = server.progress().history.functions.clone();
        let usable = self.usable_functions(peers, recorded.as_ref());
        if self.is_quorum && recorded.as_ref() != Some(&usable) {
            agreement.functions = Some(usable);
        }

        // The history keeps a difference, because a restarted server would forget it.
        let seen_scripts = self.seen_scripts(script_count);
        if peers.version().includes(version::NEEDS)
            && seen_scripts != server.progress().history.seen_scripts
        {
            agreement.seen_scripts = Some(seen_scripts);
        }
        agreement
    }

    /// Returns the scripts with which each member was last seen, or nothing if they are equal.
    fn seen_scripts(&self, count: u32) -> SeenScripts {
        let responses = self.by_member.iter().map(|(id, release)| (id, &release.scripts));
        let members = responses.chain(&self.scripts_of_silent);
        let hashes: BTreeMap<_, _> = members.map(|(id, hash)| (id.to_string(), *hash)).collect();

        let are_equal = hashes.values().min() == hashes.values().max();
        if are_equal { SeenScripts::default() } else { SeenScripts { count, hashes } }
    }

    /// Returns the SQL functions that commands may use from now on. `recorded` has those that were
    /// usable so far.
    ///
    /// A function becomes usable when all responding members have it. It stays usable until a
    /// quorum lacks it, so that one faulty release cannot make the cluster reject commands.
    fn usable_functions(&self, peers: &Peers, recorded: Option<&FunctionSet>) -> FunctionSet {
        let is_usable = |function: &&Function| {
            let lacks = |id| {
                self.by_member.get(&id).is_some_and(|release| !release.functions.has(function))
            };
            let is_everywhere = !self.by_member.keys().copied().any(lacks);
            let was_usable = recorded.is_none_or(|recorded| recorded.has(function));
            is_everywhere || (was_usable && !peers.is_quorum(lacks))
        };

        let candidates = self.by_member.values().map(|release| &release.functions).chain(recorded);
        FunctionSet(candidates.flat_map(|set| &set.0).filter(is_usable).cloned().collect())
    }

    fn member_with_other_scripts(&self) -> Option<NodeId> {
        self.find(|own, other| own.scripts != other.scripts)
    }

    fn find(&self, differ: fn(&Release, &Release) -> bool) -> Option<NodeId> {
        let own = &self.by_member[&self.own_id];
        self.by_member.iter().find(|(_, other)| differ(own, other)).map(|(id, _)| *id)
    }
}
