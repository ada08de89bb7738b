//! The protocol of the witness. Comments refer to the rules in `mod.rs`.

use super::record::Record;
use super::view::{NonVoter, View};
use crate::common::id::LogId;
use crate::transport::{RaftKind, RaftMessage};

/// Responds to the messages of the engine in the name of one witness.
#[derive(Debug)]
pub(crate) struct WitnessProxy {
    pub(crate) witness: u64,
    own_id: u64,
    election_ticks: u64,
    /// The term of `state` and `acked_index`.
    term: u64,
    state: State,
    /// The last entry that the witness has acknowledged.
    acked_index: u64,
    /// The last replacement, while its outcome is unknown.
    unconfirmed: Option<Record>,
    /// The last record that was read and its tag, unless this server has replaced it since.
    last_read: Option<(Record, String)>,
    /// Whether `last_read` was read just now.
    is_fresh: bool,
    /// The highest number in a record that this process has read or confirmed.
    highest_number: u64,
    /// The last request for a vote, and the ticks for which it still waits for the other server.
    request: Option<(RaftMessage, u64)>,
    /// The ticks until the next operation after a rejected vote.
    pause: u64,
    /// The ticks since the record was replaced, or found unchanged.
    age: u64,
    /// Whether the last operation has failed.
    has_failed: bool,
    /// Whether this process has neither known a leader nor completed a round of pre-votes.
    is_starting: bool,
    /// Whether this server no longer votes, and has made sure that the record is not open for it.
    has_released: bool,
    /// The record for which the witness has refused to vote, because this server may lack entries.
    pub(crate) refusal: Option<Record>,
    /// The messages that the engine has not received yet.
    pub(crate) responses: Vec<RaftMessage>,
}

/// What the leader of a term knows about the record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum State {
    /// Nothing is certain. The witness is silent.
    Unknown,
    /// Only this server can replace the record. The witness acknowledges entries, unless the other
    /// server is about to reach it.
    Solo { is_resyncing: bool },
    /// Commits need both servers, and either one can lead.
    InSync { nonce: u64 },
}

/// An operation on the object.
#[derive(Debug)]
pub(crate) enum Operation {
    Read,
    Replace { tag: String, record: Record },
}

/// The result of an [`Operation`].
#[derive(Debug)]
pub(crate) enum Outcome {
    /// There was an error, no response or no valid record, or a replacement has returned `false`.
    /// A record with a lower number than this server has seen is not valid (D13).
    Unknown,
    Read(Record, String),
    Replaced,
}

/// What the proxy does with the record that it has read.
enum Decision {
    /// The record stays as it is. A response to the engine, if any, is already queued.
    Keep,
    /// This server becomes the only one that may commit and be elected.
    WriteSolo,
    /// Both servers have all entries up to `end`, and either one may be elected.
    WriteInSync { end: LogId },
}

impl WitnessProxy {
    pub(crate) fn new(witness: u64, own_id: u64, election_ticks: u64) -> Self {
        Self {
            witness,
            own_id,
            election_ticks,
            term: 0,
            state: State::Unknown,
            acked_index: 0,
            unconfirmed: None,
            last_read: None,
            is_fresh: false,
            highest_number: 0,
            request: None,
            pause: 0,
            age: 0,
            has_failed: false,
            is_starting: true,
            has_released: false,
            refusal: None,
            responses: Vec::new(),
        }
    }

    pub(crate) fn tick(&mut self, view: &View) {
        self.age += 1;
        self.pause = self.pause.saturating_sub(1);
        // D7: a candidate that forgets its own vote in a crash could give it to the other server.
        if let Some((_, ticks)) = self.request.as_mut().filter(|_| view.is_saved) {
            *ticks = ticks.saturating_sub(1);
        }
    }

    /// Takes a message of the engine to the witness. Entries are acknowledged without one.
    pub(crate) fn handle_message(&mut self, message: RaftMessage, view: &View) {
        match message.kind {
            // D18: after a power failure of both servers, this disk may have lost writes. The other
            // server gets a whole round to start, connect and object.
            RaftKind::PreVote if self.is_starting => self.is_starting = false,
            // The vote of the witness opens the record, so the failure of the new leader would stop
            // the pair until it is closed. In a transfer, the other server has just asked for this
            // election, and its vote only needs a round trip, which may be many ticks.
            RaftKind::Vote if view.is_transfer => {
                let ticks = WAIT_FOR_OTHER.max(self.election_ticks * 7 / 10);
                self.request = Some((message, ticks));
            }
            RaftKind::PreVote | RaftKind::Vote => self.request = Some((message, WAIT_FOR_OTHER)),
            // D8: while the record is closed, the other server may have been elected.
            RaftKind::Heartbeat if self.is_solo(view) => {
                self.respond(RaftKind::HeartbeatResponse, message.term).context = message.context;
            }
            _ => {}
        }
    }

    /// Drops the request for a vote, because the other server has rejected it (D18). That server
    /// may have commands that the witness lacks, and needs only this one's vote to lead.
    pub(crate) fn handle_rejection(&mut self) {
        self.request = None;
    }

    /// Follows the engine, and acknowledges its new entries. Call this after each input.
    pub(crate) fn observe(&mut self, view: &View) {
        if self.term != view.term {
            (self.term, self.state, self.acked_index) = (view.term, State::Unknown, 0);
        }
        if !view.campaigns {
            self.request = None;
        }
        self.is_starting &= !view.knows_leader;
        self.has_released &= !view.campaigns;
        self.refusal.take_if(|_| view.knows_leader);
        // D1: unless the record is open, the other server gets the vote without these entries.
        let State::Solo { is_resyncing } = self.state(view) else { return };
        let is_resyncing = view.other_works && (is_resyncing || view.other_keeps_up);
        self.state = State::Solo { is_resyncing };
        // D4: after a crash, this server gets the vote, so it must have what the witness has.
        let last = view.durable_index;
        if !is_resyncing && last >= view.own_term_index && last > self.acked_index {
            self.acked_index = last;
            self.respond(RaftKind::AppendResponse, view.term).log_id.index = last;
        }
    }

    pub(crate) fn state(&self, view: &View) -> State {
        if view.leads && self.term == view.term { self.state } else { State::Unknown }
    }

    pub(crate) fn is_solo(&self, view: &View) -> bool {
        matches!(self.state(view), State::Solo { .. })
    }

    /// Returns whether the witness acknowledges entries, or probably would if it had to.
    pub(crate) fn is_reachable(&self, view: &View) -> bool {
        self.is_solo(view) || self.highest_number > 0 && !self.has_failed
    }

    /// Returns whether this process has led, no longer votes, and may have left the record open.
    pub(crate) fn must_release(&self, view: &View) -> bool {
        !self.has_released && view.non_voter.is_some_and(|own| own.led_term > 0)
    }

    /// Returns the next operation. The outcome of the previous one must have been reported.
    /// `nonce` is new for each call, and `check_ticks` is the time between two regular checks.
    pub(crate) fn next_operation(
        &mut self,
        view: &View,
        nonce: u64,
        check_ticks: u64,
    ) -> Option<Operation> {
        let is_fresh = std::mem::take(&mut self.is_fresh);
        if let Some(own) = view.non_voter {
            let read = self.last_read.take().filter(|_| is_fresh);
            return self.release(read, own, view.term, nonce);
        }
        if self.pause > 0 || !self.has_work(view, self.has_failed || self.age >= check_ticks) {
            return None;
        }
        let is_pre_vote = self.request.iter().any(|(one, _)| one.kind == RaftKind::PreVote);
        let needs_read = !is_fresh && (is_pre_vote || self.stays_solo(view));
        let Some((old, tag)) = self.last_read.clone().filter(|_| !needs_read) else {
            return Some(Operation::Read);
        };
        let decision = if view.leads { self.lead(&old, view) } else { self.vote(&old, view) };
        let (end, is_solo) = match decision {
            Decision::Keep => return None,
            Decision::WriteSolo => (old.end, true),
            Decision::WriteInSync { end } => (end, false),
        };
        // D10: if a content returned, so would its tag, and a late write could succeed.
        let (number, term, server) = (self.highest_number + 1, view.term, self.own_id);
        let record = Record { number, nonce, term, server, end, is_solo };
        // D5: from now on, the record may change at any time, also much later.
        self.state = State::Unknown;
        (self.unconfirmed, self.last_read) = (Some(record), None);
        Some(Operation::Replace { tag, record })
    }

    pub(crate) fn handle_outcome(&mut self, outcome: Outcome, view: &View) {
        self.has_failed = matches!(outcome, Outcome::Unknown);
        let confirmed = match outcome {
            // D6: the replacement may be lost, or take effect later.
            Outcome::Unknown => None,
            Outcome::Replaced => self.unconfirmed.take(),
            Outcome::Read(record, tag) => {
                self.highest_number = self.highest_number.max(record.number);
                (self.last_read, self.is_fresh) = (Some((record, tag)), true);
                // D6: an earlier open record proves nothing, because a close may be on its way.
                self.unconfirmed.take_if(|written| *written == record)
            }
        };
        if let Some(record) = confirmed {
            self.confirm(&record, view);
        }
    }

    /// Handles a record that this server has written for certain.
    fn confirm(&mut self, record: &Record, view: &View) {
        self.highest_number = self.highest_number.max(record.number);
        if record.term != view.term {
            return;
        }
        self.age = 0;
        self.state = match record.is_solo {
            true => State::Solo { is_resyncing: false },
            false => State::InSync { nonce: record.nonce },
        };
        let is_vote = |one: &RaftMessage| one.kind == RaftKind::Vote && one.term == record.term;
        if self.request.take_if(|(one, _)| is_vote(one)).is_some() {
            self.respond(RaftKind::VoteResponse, record.term);
        }
    }

    fn has_work(&self, view: &View, is_check_due: bool) -> bool {
        match self.state(view) {
            _ if !view.leads => self.request.iter().any(|(_, ticks)| *ticks == 0),
            State::Solo { .. } => is_check_due || !self.stays_solo(view),
            _ if !view.other_works => true,
            // D12: the check moves the end, so that an old image of a disk gets no vote.
            State::InSync { .. } => is_check_due && self.may_resync(view),
            // D9: a late write of an earlier term could open a record that seems closed.
            State::Unknown => self.may_resync(view),
        }
    }

    /// Returns whether the record is open, and an operation could only check it.
    fn stays_solo(&self, view: &View) -> bool {
        let State::Solo { is_resyncing } = self.state(view) else { return false };
        !(is_resyncing && self.may_resync(view))
    }

    /// Returns whether the other server could lead with all that the witness has acknowledged (D3).
    fn may_resync(&self, view: &View) -> bool {
        let needed = self.acked_index.max(view.own_term_index);
        view.other_works
            && view.other_knows_members
            && view.other_matched.min(view.durable_index) >= needed
    }

    /// Decides as the leader what happens to the record `old`.
    fn lead(&mut self, old: &Record, view: &View) -> Decision {
        // D11: the other server may lead with this record, so this leader steps down.
        if old.term > view.term {
            self.respond(RaftKind::AppendResponse, old.term);
            return Decision::Keep;
        }
        let is_own = old.is_solo && (old.term, old.server) == (view.term, self.own_id);
        // The regular check of an open record only reads it.
        if self.stays_solo(view) && is_own {
            self.age = 0;
            return Decision::Keep;
        }
        if self.stays_solo(view) || !view.other_works {
            return Decision::WriteSolo;
        }
        let index = view.other_matched.min(view.durable_index);
        Decision::WriteInSync { end: LogId { term: view.term, index } }
    }

    /// Responds to the request for a vote, or returns the record that is the vote.
    fn vote(&mut self, old: &Record, view: &View) -> Decision {
        let Some((request, _)) = &self.request else { return Decision::Keep };
        // D2: the server of an open record may have committed entries after its end.
        let is_solo_for_other = old.is_solo && old.server != self.own_id;
        let is_behind = request.log_id < old.end;
        let may_lack_entries = is_solo_for_other || is_behind;
        self.refusal = may_lack_entries.then_some(*old);
        let is_granted = !may_lack_entries && request.term > old.term;
        let kind = match request.kind {
            // D7: both servers may read the same record, but only one can replace it.
            RaftKind::Vote if is_granted => return Decision::WriteSolo,
            RaftKind::Vote => RaftKind::VoteResponse,
            _ => RaftKind::PreVoteResponse,
        };
        let term = if is_granted { request.term } else { old.term.max(view.term) };
        self.respond(kind, term).reject = !is_granted;
        self.request = None;
        if !is_granted {
            (self.last_read, self.pause) = (None, self.pause_ticks());
        }
        Decision::Keep
    }

    /// Closes a record that is open for this server, which can no longer lead (D17). The remaining
    /// servers would otherwise never get the vote. `read` is the record, if it was read just now.
    fn release(
        &mut self,
        read: Option<(Record, String)>,
        own: NonVoter,
        term: u64,
        nonce: u64,
    ) -> Option<Operation> {
        let Some((old, tag)) = read else {
            return (!self.has_released).then_some(Operation::Read);
        };
        // A learner whose log ends before the term of the record is an old image of the voter. It
        // does not know which entries the witness has.
        if !old.is_solo || old.server != self.own_id || own.committed.term < old.term {
            self.has_released = true;
            return None;
        }
        // The end must cover each entry that was committed with the witness. Only the leader of the
        // record's term has counted its acknowledgements, and that leader stored its commit index
        // when it stepped down. A successor has this entry. If a restarted server has followed a
        // later leader, its commit index may be lower, but its log still has all these entries.
        let end = if [term, own.led_term].contains(&old.term) { own.committed } else { own.last };
        let (number, end) = (self.highest_number + 1, end.max(old.end));
        let record = Record { number, nonce, end, is_solo: false, ..old };
        Some(Operation::Replace { tag, record })
    }

    fn pause_ticks(&self) -> u64 {
        self.election_ticks.div_ceil(10)
    }

    fn respond(&mut self, kind: RaftKind, term: u64) -> &mut RaftMessage {
        self.responses.push(RaftMessage { kind, term, ..RaftMessage::default() });
        self.responses.last_mut().expect("one was just added")
    }
}

/// The other server gets a whole tick to respond to a candidate. Otherwise, each election would use
/// the object.
const WAIT_FOR_OTHER: u64 = 2;
