//! Finds the members that do not respond to this server.
//!
//! It only observes the messages that the node sends anyway. A leader sends heartbeats to all
//! members, and a voter without a leader requests the votes of the others. The transport also
//! reports servers that refuse connections. A follower talks only to its leader, so it knows
//! nothing about the others.
//!
//! Time is counted in ticks, which stop while the node sleeps or its machine is suspended.

use crate::common::id::NodeId;
use crate::core::witness::WitnessVote;
use crate::membership::Membership;
use crate::results::event::EventKind;
use crate::transport::RaftKind;

/// Tracks for each other member whether it responds.
#[derive(Debug)]
pub(crate) struct Silence {
    own: NodeId,
    election_ticks: u64,
    now: u64,
    /// The index of the membership from which `members` is.
    membership_index: u64,
    /// Sorted by their Raft ids.
    members: Vec<Contact>,
    is_majority_lost: bool,
}

#[derive(Clone, Copy, Debug)]
struct Contact {
    id: NodeId,
    last_message: Option<u64>,
    /// The attempts to reach the member since its last message.
    attempts: Option<Attempts>,
    /// Whether the last event about the member says that it does not respond.
    is_reported: bool,
}

#[derive(Clone, Copy, Debug)]
struct Attempts {
    first: u64,
    last: u64,
}

impl Silence {
    pub(crate) fn new(own: NodeId, election_ticks: usize) -> Self {
        Self {
            own,
            election_ticks: election_ticks as u64,
            now: 0,
            membership_index: 0,
            members: Vec::new(),
            is_majority_lost: false,
        }
    }

    /// Records a message of the engine to a member.
    pub(super) fn sent(&mut self, raft_id: u64, kind: RaftKind) {
        if matches!(kind, RaftKind::Heartbeat | RaftKind::PreVote | RaftKind::Vote) {
            self.attempted(raft_id);
        }
    }

    /// Records an attempt to reach a member that has failed, or needs a response.
    pub(super) fn attempted(&mut self, raft_id: u64) {
        let now = self.now;
        if let Some(at) = self.find(raft_id) {
            self.members[at].attempts.get_or_insert(Attempts { first: now, last: now }).last = now;
        }
    }

    /// Records any message of a member.
    pub(super) fn received(&mut self, raft_id: u64) {
        if let Some(at) = self.find(raft_id) {
            let contact = &mut self.members[at];
            (contact.last_message, contact.attempts) = (Some(self.now), None);
        }
    }

    /// Returns what has changed since the last tick. `is_following` states whether this server
    /// knows a leader other than itself.
    pub(crate) fn handle_tick(
        &mut self,
        membership: &Membership,
        is_following: bool,
        witness: WitnessVote,
    ) -> Vec<EventKind> {
        self.now += 1;
        self.update_members(membership);
        let mut events = Vec::new();
        for at in 0..self.members.len() {
            let (is_silent, is_outdated) = self.judge(&self.members[at]);
            let contact = &mut self.members[at];
            match (contact.is_reported, is_silent) {
                (false, true) if !is_following => {
                    events.push(EventKind::MemberSilent { id: contact.id });
                }
                (true, false) => events.push(EventKind::MemberResponds { id: contact.id }),
                _ => {}
            }
            contact.is_reported = is_silent && !is_following;
            if is_following || is_outdated && !is_silent {
                contact.attempts = None;
            }
        }
        events.extend(self.check_majority(membership, witness));
        events
    }

    /// Returns the members that do not respond.
    pub(crate) fn silent(&self) -> Vec<NodeId> {
        let is_listed = |contact: &&Contact| contact.is_reported && !self.judge(contact).1;
        self.members.iter().filter(is_listed).map(|contact| contact.id).collect()
    }

    /// Returns whether a member has sent a message recently.
    pub(crate) fn is_in_contact(&self, id: NodeId) -> bool {
        let last = self.find(id.raft_id()).and_then(|at| self.members[at].last_message);
        last.is_some_and(|last| self.now - last < SILENT_TIMEOUTS * self.election_ticks)
    }

    /// Returns the number of ticks since the last message of a member, or since the start.
    pub(crate) fn silent_ticks(&self, id: NodeId) -> u64 {
        let last = self.find(id.raft_id()).and_then(|at| self.members[at].last_message);
        self.now - last.unwrap_or_default()
    }

    /// Returns whether a member has ignored attempts for a long time, and whether the last of them
    /// is too old to say anything about the present.
    fn judge(&self, contact: &Contact) -> (bool, bool) {
        let Some(Attempts { first, last }) = contact.attempts else { return (false, false) };
        let is_silent = last - first >= SILENT_TIMEOUTS * self.election_ticks;
        (is_silent, self.now - last >= OUTDATED_TIMEOUTS * self.election_ticks)
    }

    /// Returns an event if the silent voters have just become too many.
    fn check_majority(
        &mut self,
        membership: &Membership,
        witness: WitnessVote,
    ) -> Option<EventKind> {
        let may_respond = |id| {
            witness != WitnessVote::Unavailable(id)
                && self.find(id).is_none_or(|at| !self.members[at].is_reported)
        };
        let mut reported = self.members.iter().filter(|contact| contact.is_reported).peekable();
        let is_lost = reported.peek().is_some() && !membership.has_majority(may_respond);
        let was_lost = std::mem::replace(&mut self.is_majority_lost, is_lost);
        let silent = reported.map(|contact| contact.id);
        (is_lost && !was_lost).then(|| EventKind::MajorityLost { silent: silent.collect() })
    }

    fn update_members(&mut self, membership: &Membership) {
        if std::mem::replace(&mut self.membership_index, membership.index()) == membership.index() {
            return;
        }
        let contact = |id: NodeId| {
            let known = self.find(id.raft_id()).map(|at| self.members[at]);
            let new = Contact { id, last_message: None, attempts: None, is_reported: false };
            known.filter(|known| known.id == id).unwrap_or(new)
        };
        let others = membership.all_members().map(|member| member.id).filter(|id| *id != self.own);
        self.members = others.map(contact).collect();
        self.members.sort_by_key(|contact| contact.id.raft_id());
    }

    fn find(&self, raft_id: u64) -> Option<usize> {
        self.members.binary_search_by_key(&raft_id, |contact| contact.id.raft_id()).ok()
    }
}

/// The number of election timeouts after which a member counts as silent. A voter campaigns more
/// often, so one lost request is not enough. The documentation of `Status::silent` contains it.
const SILENT_TIMEOUTS: u64 = 2;
/// The number of election timeouts after which failed attempts are outdated. A server that is not
/// a leader or a candidate gets no response, so the end of its failures is all that it notices.
const OUTDATED_TIMEOUTS: u64 = 10;
