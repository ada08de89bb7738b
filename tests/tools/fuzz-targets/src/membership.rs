//! Sequences of membership changes on a leader, compared with a simple list of members. All other
//! servers accept every message.

use std::collections::{BTreeMap, BTreeSet};

use kontiki::{Change, Member, MembershipError, NodeId, Role, Version, fuzzing};

use crate::input::Input;
use crate::server::{Server, accept};
use crate::{Target, meter};

pub(crate) const TARGET: Target = Target { name: "membership", run, seeds, words: &[] };

fn run(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    meter::within(MAX_MEMORY, || {
        let mut model = Model::new(1 + input.below(4) as u64);
        let mut server = Server::new(1, model.list(), 1);
        for _ in 0..MAX_CHANGES {
            if input.is_empty() || !wait_until_leader(&mut server) {
                return;
            }
            let change = change(&mut input);
            let expected = model.after(&change);
            let proposed = server.core.change(&change);
            let rejected = proposed.as_ref().err().map(reason);
            assert_eq!(rejected, expected.as_ref().err().copied(), "{change:?} of {model:?}");
            let Ok(next) = expected else { continue };
            let nothing = next == model;
            assert_eq!(proposed == Ok(None), nothing, "{change:?} of {model:?}: {proposed:?}");
            model = next;
            // The leader rejects a second change until the first one is complete. A crash does not
            // cancel a change permanently.
            if proposed != Ok(None) && input.flag() {
                let second = server.core.change(&Change::Demote(1.into()));
                assert_eq!(second, Err(MembershipError::InProgress));
            }
            follow(&mut server);
            // A node that is no longer the leader may not know that the change is complete.
            let joint = server.core.membership().is_joint();
            assert!(
                !joint || !server.core.is_leader(),
                "the leader does not leave the joint configuration"
            );
            if !joint {
                model.check(&server);
            }
            if input.rarely(8) {
                server.crash(true);
            }
        }
    });
}

/// Advances time until the node leads. Returns `false` if the node is no longer a voter.
fn wait_until_leader(server: &mut Server) -> bool {
    for _ in 0..200 {
        if server.core.can_serve() {
            return true;
        }
        server.core.handle_tick();
        follow(server);
    }
    let voters: Vec<_> = server.core.membership().voters().map(|voter| voter.id).collect();
    assert!(!voters.contains(&1.into()), "{voters:?} granted all votes but elected no leader");
    false
}

/// Writes and applies all entries, and lets all other servers acknowledge them.
fn follow(server: &mut Server) {
    for _ in 0..200 {
        server.run_until_idle();
        let sent = std::mem::take(&mut server.sent);
        let snapshots = std::mem::take(&mut server.snapshot_sends);
        if sent.is_empty() && snapshots.is_empty() {
            return;
        }
        for (to, _) in snapshots {
            server.core.handle_snapshot_sent(to, true);
        }
        for (to, message) in sent {
            if let Some(response) = accept(&message) {
                server.message(to, response);
            }
        }
    }
    panic!("the node does not stop sending messages");
}

/// The members of the cluster, as a list.
#[derive(Clone, Debug, PartialEq)]
struct Model {
    members: BTreeMap<NodeId, Member>,
    /// Learners that are promoted automatically.
    staging: BTreeSet<NodeId>,
    /// The first halves of the ids of removed members.
    removed: Vec<u64>,
    version: Version,
    is_version_held: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Reason {
    AddressTaken,
    BadMember,
    LastVoter,
    NameTaken,
    NotFound,
    NotReady,
    AlreadyHasRole,
    UnsupportedVersion,
    UsedId,
}

fn reason(error: &MembershipError) -> Reason {
    match error {
        MembershipError::AddressTaken { .. } => Reason::AddressTaken,
        MembershipError::BadMember => Reason::BadMember,
        MembershipError::LastVoter => Reason::LastVoter,
        MembershipError::NameTaken { .. } => Reason::NameTaken,
        MembershipError::NotFound { .. } => Reason::NotFound,
        // A new leader may not have received a response of the learner yet.
        MembershipError::InProgress | MembershipError::NotReady { .. } => Reason::NotReady,
        MembershipError::AlreadyHasRole { .. } => Reason::AlreadyHasRole,
        MembershipError::UnsupportedVersion(_) => Reason::UnsupportedVersion,
        MembershipError::UsedId { .. } => Reason::UsedId,
        other => panic!("unexpected error from a leader without a pending change: {other:?}"),
    }
}

impl Model {
    fn new(voters: u64) -> Self {
        let members =
            (1..=voters).map(|number| (number.into(), member(number, number, Role::Voter)));
        Self {
            members: members.collect(),
            staging: BTreeSet::new(),
            removed: Vec::new(),
            version: version(1),
            is_version_held: false,
        }
    }

    fn list(&self) -> Vec<Member> {
        self.members.values().cloned().collect()
    }

    /// Returns the model after a change, or the reason to reject the change.
    fn after(&self, change: &Change) -> Result<Self, Reason> {
        let mut after = self.clone();
        match change {
            Change::Add(new) => after.add(new)?,
            Change::Demote(id) => after.set_role(id, Role::Learner)?,
            Change::HoldVersion(held) => after.is_version_held = *held,
            Change::Promote(id) => after.set_role(id, Role::Voter)?,
            Change::RaiseVersion => {
                let supported = after.members.values().map(|member| member.version.application);
                let lowest = supported.min().unwrap_or_default();
                after.version = version(after.version.application.max(lowest));
            }
            Change::Remove(id) => after.remove(id)?,
            Change::Replace { old, new } => {
                after.remove(old)?;
                after.put(new.clone())?;
            }
            Change::Update(member) => {
                let known = after.members.get(&member.id).ok_or(Reason::NotFound)?;
                after.put(Member { role: known.role, ..member.clone() })?;
            }
            other => panic!("the model does not support {other:?}"),
        }
        if !after.members.values().any(|member| member.role == Role::Voter) {
            return Err(Reason::LastVoter);
        }
        // Every existing member has acknowledged entries, and no new member has.
        let new = |member: &Member| !self.members.contains_key(&member.id);
        if after.members.values().any(|member| member.role == Role::Voter && new(member)) {
            return Err(Reason::NotReady);
        }
        let learns = |id: &NodeId| after.members.get(id).is_some_and(|m| m.role == Role::Learner);
        after.staging.retain(learns);
        Ok(after)
    }

    fn add(&mut self, new: &Member) -> Result<(), Reason> {
        let id = new.id;
        let role = self.members.get(&id).map(|known| known.role);
        if (role, new.role) == (Some(Role::Voter), Role::Learner) {
            return Err(Reason::AlreadyHasRole);
        }
        self.staging.remove(&id);
        let mut new = new.clone();
        if role != Some(Role::Voter) && new.role == Role::Voter {
            self.staging.insert(id);
            new.role = Role::Learner;
        }
        if self.members.get(&id) == Some(&new) { Ok(()) } else { self.put(new) }
    }

    fn put(&mut self, mut new: Member) -> Result<(), Reason> {
        let id = new.id.raft_id();
        if new.address.is_empty() {
            return Err(Reason::BadMember);
        }
        if new.version.is_unknown() {
            new.version = self.members.get(&new.id).map(|known| known.version).unwrap_or_default();
        } else if new.version.application < self.version.application {
            return Err(Reason::UnsupportedVersion);
        }
        let collides = |known: &NodeId| known.raft_id() == id && *known != new.id;
        if self.removed.contains(&id) || self.members.keys().any(collides) {
            return Err(Reason::UsedId);
        }
        if self.members.values().any(|other| other.id != new.id && other.address == new.address) {
            return Err(Reason::AddressTaken);
        }
        let mut others = self.members.values().filter(|other| other.id != new.id);
        if !new.name.is_empty() && others.any(|other| other.name == new.name) {
            return Err(Reason::NameTaken);
        }
        self.members.insert(new.id, new);
        Ok(())
    }

    fn set_role(&mut self, id: &NodeId, role: Role) -> Result<(), Reason> {
        let member = self.members.get_mut(id).ok_or(Reason::NotFound)?;
        if member.role == role {
            return Err(Reason::AlreadyHasRole);
        }
        member.role = role;
        Ok(())
    }

    fn remove(&mut self, id: &NodeId) -> Result<(), Reason> {
        self.members.remove(id).ok_or(Reason::NotFound)?;
        self.removed.push(id.raft_id());
        Ok(())
    }

    fn check(&self, server: &Server) {
        let found = server.core.membership();
        assert!(found.members().eq(self.members.values()), "{found:?} is not {self:?}");
        let staged = found.members().filter(|member| found.is_staging(member.id));
        let staged: BTreeSet<NodeId> = staged.map(|member| member.id).collect();
        assert_eq!(staged, self.staging, "{found:?} is not {self:?}");
        let version = (found.version(), found.is_version_held());
        assert_eq!(version, (self.version, self.is_version_held), "{found:?} is not {self:?}");
        let bytes = fuzzing::encode_membership(found);
        assert_eq!(fuzzing::decode_membership(bytes).as_ref(), Ok(found));
    }
}

fn change(input: &mut Input<'_>) -> Change {
    let one = 1 + input.below(6) as u64;
    let role = if input.flag() { Role::Voter } else { Role::Learner };
    let address = if input.rarely(4) { input.below(7) as u64 } else { one };
    let upgraded = |input: &mut Input<'_>| {
        let version = version(1 + input.below(3) as u32);
        Member { version, ..member(one, address, role) }
    };
    match input.below(11) {
        8 => Change::HoldVersion(input.flag()),
        9 => Change::RaiseVersion,
        10 => Change::Update(upgraded(input)),
        0 | 1 => Change::Add(with_colliding_id(member(one, address, role), input)),
        2 => Change::Demote(one.into()),
        3 => Change::Promote(one.into()),
        4 => Change::Remove(one.into()),
        5 => Change::Update(member(one, address, role)),
        _ => {
            let new = 1 + input.below(12) as u64;
            let at = if input.rarely(4) { one } else { new };
            Change::Replace {
                old: one.into(),
                new: with_colliding_id(member(new, at, role), input),
            }
        }
    }
}

fn member(number: u64, address: u64, role: Role) -> Member {
    let address = if address == 0 { String::new() } else { format!("a{address}") };
    Member { role, ..Member::voter(number.into(), address).with_name(format!("n{number}")) }
}

fn version(application: u32) -> Version {
    Version { kontiki: 1, application }
}

/// Sometimes returns a member whose id differs only in the half that the engine ignores.
fn with_colliding_id(mut member: Member, input: &mut Input<'_>) -> Member {
    if input.rarely(16) {
        let mut id = member.id.to_bytes();
        id[15] = 1;
        member.id = NodeId::from_bytes(id).expect("the first half of the id is not zero");
    }
    member
}

fn seeds() -> Vec<Vec<u8>> {
    crate::corpus::choices(&[], 32, 120)
}

const MAX_CHANGES: usize = 24;
const MAX_MEMORY: usize = 8 << 20;
