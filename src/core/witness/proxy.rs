//! The protocol of the witness. `mod.rs` explains its terms, and why it is safe.

use super::record::Record;
use super::view::{NonVoter, View};
use crate::common::id::{LogId, RaftId};
use crate::transport::{RaftKind, RaftMessage};

/// Responds to the messages of the Raft engine in the name of one witness.
#[derive(Debug)]
pub(crate) struct WitnessProxy {
    pub(crate) witness: RaftId,
    own_id: RaftId,
    election_ticks: u64,
    /// The term of `state` and `acked_index`.
    term: u64,
    state: State,
    /// The last entry that the witness has acknowledged.
    acked_index: u64,
    /// The last record that this server has sent as a leader or candidate, until it is confirmed.
    ///
    /// [`release`](Self::release) does not set this field, so its success may confirm an older
    /// record. That has no effect, because the server never leads or campaigns in that term again.
    unconfirmed: Option<Record>,
    /// The last record that was read and its tag, while the next compare-and-swap may use them.
    last_read: Option<(Record, String)>,
    /// Whether `last_read` was read just now.
    is_fresh: bool,
    /// The highest number in a record that this process has read or confirmed.
    highest_number: u64,
    /// This server's pending request for the witness's vote or pre-vote.
    request: Option<VoteRequest>,
    /// The ticks until the next operation after a rejected vote.
    pause: u64,
    /// The ticks since the record was replaced, or found unchanged.
    age: u64,
    /// Whether the last operation has failed.
    has_failed: bool,
    /// Whether this process has neither known a leader nor requested a pre-vote.
    is_starting: bool,
    /// Whether [`release`](Self::release) has nothing left to do.
    has_released: bool,
    /// The record for which the witness has refused to vote, because this server may lack entries.
    pub(crate) refusal: Option<Record>,
    /// The messages that the engine has not received yet.
    pub(crate) responses: Vec<RaftMessage>,
}

/// What the leader of a term knows about the record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum State {
    /// The record may be in either state, so the witness acknowledges nothing.
    Unknown,
    /// The witness votes only for this server, and acknowledges its entries. It pauses that while
    /// `is_resyncing`, so that the other server can catch up with the last acknowledged entry.
    Solo { is_resyncing: bool },
    /// Commits need both servers, and either one can be elected. `nonce` identifies the record.
    InSync { nonce: u64 },
}

/// An operation on the object. `Replace` is a compare-and-swap: it writes `record` only if the
/// object still has `tag`.
#[derive(Debug)]
pub(crate) enum Operation {
    Read,
    Replace { tag: String, record: Record },
}

/// The result of an [`Operation`].
#[derive(Debug)]
pub(crate) enum Outcome {
    /// There was an error, no response or no valid record, or a compare-and-swap has returned
    /// `false`, which a store may also do after a success that it has retried.
    Unknown,
    Read(Record, String),
    Replaced,
}

/// A request for the witness's vote or pre-vote.
#[derive(Debug)]
struct VoteRequest {
    message: RaftMessage,
    /// How long the proxy still delays the request, so that the other server can respond first.
    delay_ticks: u64,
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
    pub(crate) fn new(witness: RaftId, own_id: RaftId, election_ticks: u64) -> Self {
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

        // The request waits until the candidate's own vote is durable. If a crash erased that vote
        // after the candidate had won with the witness, it could also vote for the other server,
        // and the term would have two leaders.
        if view.is_saved
            && let Some(request) = &mut self.request
        {
            request.delay_ticks = request.delay_ticks.saturating_sub(1);
        }
    }

    /// Handles a message that the local Raft engine sends to the witness, the tiebreaker of two
    /// servers. The engine sends no entries to it: [`observe`](Self::observe) acknowledges them.
    ///
    /// Requests for votes are delayed, so that the other server can respond first. A vote of the
    /// witness is the last resort, because it makes the witness's record "solo": only the winner
    /// can be elected until the other server has caught up.
    pub(crate) fn handle_message(&mut self, message: RaftMessage, view: &View) {
        match message.kind {
            // The first round of pre-votes is ignored. After a power failure of both servers, this
            // disk may have lost committed entries, which the witness cannot know. The other server
            // gets an election timeout to start, connect and reject this candidate.
            RaftKind::PreVote if self.is_starting => self.is_starting = false,
            // In a leadership transfer, the other server has just requested this election, so wait
            // for its vote for most of an election timeout.
            RaftKind::Vote if view.is_transfer => {
                let delay_ticks = WAIT_FOR_OTHER.max(self.election_ticks * 7 / 10);
                self.request = Some(VoteRequest { message, delay_ticks });
            }
            RaftKind::PreVote | RaftKind::Vote => {
                self.request = Some(VoteRequest { message, delay_ticks: WAIT_FOR_OTHER });
            }
            // Responses to heartbeats confirm ReadIndex and CheckQuorum. Unless the record is solo
            // for this leader, the witness may have elected the other server, and a response would
            // let this deposed leader serve stale reads.
            RaftKind::Heartbeat if self.is_solo(view) => {
                let response = self.respond(RaftKind::HeartbeatResponse, message.term);
                response.context = message.context;
            }
            _ => {}
        }
    }

    /// Drops the request for a vote, because the other server has rejected the candidate.
    ///
    /// If the candidate's disk has lost its last writes, only the other server still has these
    /// committed entries, and a vote of the witness would discard them. The pair stays available,
    /// because the other server can be elected with this server's vote.
    pub(crate) fn handle_rejection(&mut self) {
        self.request = None;
    }

    /// Follows the engine, and acknowledges its new entries. Call this after each input.
    pub(crate) fn observe(&mut self, view: &View) {
        if self.term != view.term {
            self.term = view.term;
            self.state = State::Unknown;
            self.acked_index = 0;
        }

        if view.campaigns {
            // The campaign may make the record solo for this server again.
            self.has_released = false;
        } else {
            self.request = None;
        }
        if view.knows_leader {
            self.is_starting = false;
            self.refusal = None;
        }

        self.acknowledge_entries(view);
    }

    /// Returns what this server knows about the record. Only a leader knows anything.
    pub(crate) fn state(&self, view: &View) -> State {
        if view.leads && self.term == view.term { self.state } else { State::Unknown }
    }

    pub(crate) fn is_solo(&self, view: &View) -> bool {
        matches!(self.state(view), State::Solo { .. })
    }

    pub(crate) fn has_unconfirmed_solo(&self) -> bool {
        self.unconfirmed.is_some_and(|record| record.is_solo)
    }

    /// Returns whether the witness acknowledges entries, or probably would if it had to.
    pub(crate) fn is_reachable(&self, view: &View) -> bool {
        let has_seen_record = self.highest_number > 0;
        self.is_solo(view) || (has_seen_record && !self.has_failed)
    }

    /// Returns whether this process has led, no longer votes, and may have left the record solo.
    pub(crate) fn must_release(&self, view: &View) -> bool {
        !self.has_released && view.non_voter.is_some_and(|non_voter| non_voter.led_term.is_some())
    }

    /// Returns the next read or compare-and-swap of the witness's record, if one is needed.
    ///
    /// The record is the state of the tiebreaker of two servers, in shared storage. It is either
    /// "in sync" (commits need both servers, and either can be elected), or "solo" (one server
    /// commits with the witness's acknowledgements, and only that server can be elected).
    ///
    /// The previous operation must have been reported or dropped. `nonce` must be new for each
    /// call, and `check_ticks` is the time between two periodic checks of the record.
    pub(crate) fn next_operation(
        &mut self,
        view: &View,
        nonce: u64,
        check_ticks: u64,
    ) -> Option<Operation> {
        // `last_read` is fresh only in the first call after the read has completed.
        let is_fresh = std::mem::take(&mut self.is_fresh);

        // A server that no longer votes only has to give up its solo record. Discard a stale read,
        // so that `release` reads the record again before it writes.
        if let Some(non_voter) = view.non_voter {
            if !is_fresh {
                self.last_read = None;
            }
            return self.release(non_voter, view.term, nonce);
        }

        let ticks_since_check = self.age;
        let is_check_due = self.has_failed || ticks_since_check >= check_ticks;
        let is_backing_off = self.pause > 0;
        if is_backing_off || !self.has_work(view, is_check_due) {
            return None;
        }

        // A decision needs the stored record. An earlier read is enough for a write, because the
        // compare-and-swap fails if the object no longer has the version `tag`.
        if !is_fresh && self.needs_fresh_read(view) {
            return Some(Operation::Read);
        }
        let Some((old, tag)) = self.last_read.clone() else { return Some(Operation::Read) };

        let record = self.decide_next_record(&old, view, nonce)?;
        self.begin_write(record);
        Some(Operation::Replace { tag, record })
    }

    /// Returns the record that must replace `old`, if any. May queue a response to the engine.
    fn decide_next_record(&mut self, old: &Record, view: &View, nonce: u64) -> Option<Record> {
        let decision =
            if view.leads { self.decide_as_leader(old, view) } else { self.decide_vote(old, view) };
        match decision {
            Decision::Keep => None,
            Decision::WriteSolo => {
                Some(Record { is_solo: true, ..self.new_record(view, nonce, old.end) })
            }
            Decision::WriteInSync { end } => Some(self.new_record(view, nonce, end)),
        }
    }

    /// Stops acknowledging entries until the write of `record` is confirmed.
    ///
    /// The write may take effect at any time, even after a timeout. A delayed in-sync record would
    /// not cover the entries acknowledged meanwhile, and the other server could be elected without
    /// them.
    fn begin_write(&mut self, record: Record) {
        self.state = State::Unknown;
        self.unconfirmed = Some(record);
        self.last_read = None;
    }

    /// Handles the result of a read or compare-and-swap of the witness's record in shared storage.
    ///
    /// This server acts on a record that it has written only when the write is confirmed: the store
    /// reports success, or a later read returns that record.
    pub(crate) fn handle_outcome(&mut self, outcome: Outcome, view: &View) {
        self.has_failed = matches!(outcome, Outcome::Unknown);

        let confirmed = match outcome {
            // The write may be lost. If it counted as a success, this server would commit or lead
            // while the stored record still lets the witness elect the other server.
            Outcome::Unknown => None,
            Outcome::Replaced => self.unconfirmed.take(),
            Outcome::Read(record, tag) => {
                self.highest_number = self.highest_number.max(record.number);
                self.last_read = Some((record, tag));
                self.is_fresh = true;

                // Only exactly the last written record counts. An earlier record of this server may
                // let it commit alone, but the delayed last write could still revoke that.
                self.unconfirmed.take_if(|written| *written == record)
            }
        };

        if let Some(record) = confirmed {
            self.confirm(&record, view);
        }
    }

    /// Acknowledges the new durable entries of this leader, if it may commit alone.
    fn acknowledge_entries(&mut self, view: &View) {
        // Acknowledgements need a confirmed solo record. With any other record, the witness could
        // elect the other server, which lacks the entries that these acknowledgements commit.
        let State::Solo { is_resyncing: was_resyncing } = self.state(view) else { return };

        // A resync begins when the other server keeps up, and continues while it is healthy. The
        // witness pauses meanwhile, so that the other server can reach the last acknowledged entry.
        let is_resyncing = view.other_works && (was_resyncing || view.other_keeps_up);
        self.state = State::Solo { is_resyncing };
        if is_resyncing {
            return;
        }

        // The witness stores no entries: this server's disk is its log. If it acknowledged an entry
        // before the fsync, this server could crash, lose the committed entry and be elected again.
        let index = view.durable_index;
        if index >= view.own_term_index && index > self.acked_index {
            self.acked_index = index;
            let response = self.respond(RaftKind::AppendResponse, view.term);
            response.log_id.index = index;
        }
    }

    /// Returns an in-sync record of this server in the current term.
    ///
    /// The number and the nonce make each content unique. A tag may be a hash of the content, so
    /// with a repeated content, a delayed compare-and-swap could still succeed (the ABA problem).
    fn new_record(&self, view: &View, nonce: u64, end: LogId) -> Record {
        Record {
            number: self.highest_number + 1,
            nonce,
            term: view.term,
            server: Some(self.own_id),
            end,
            is_solo: false,
        }
    }

    /// Handles a record that this server has written for certain.
    fn confirm(&mut self, record: &Record, view: &View) {
        self.highest_number = self.highest_number.max(record.number);

        // A vote or a solo record of an earlier term grants nothing in this term.
        if record.term != view.term {
            return;
        }
        self.age = 0;
        self.state = if record.is_solo {
            State::Solo { is_resyncing: false }
        } else {
            State::InSync { nonce: record.nonce }
        };

        // The record stores the witness's vote, so the candidate may now count it.
        if let Some(request) = &self.request
            && request.message.kind == RaftKind::Vote
            && request.message.term == record.term
        {
            self.request = None;
            self.respond(RaftKind::VoteResponse, record.term);
        }
    }

    /// Returns whether the object must be read or written now.
    fn has_work(&self, view: &View, is_check_due: bool) -> bool {
        if !view.leads {
            return self.request.as_ref().is_some_and(|request| request.delay_ticks == 0);
        }

        match self.state(view) {
            State::Solo { .. } => is_check_due || !self.stays_solo(view),
            // The leader needs a solo record to commit without the other server.
            State::InSync { .. } | State::Unknown if !view.other_works => true,
            // The periodic check advances the end of the record. Otherwise, a server that was
            // restored from an old disk image would be elected, and newer entries would be lost.
            State::InSync { .. } => is_check_due && self.may_resync(view),
            // Each new leader writes once, even if the record seems in sync. That changes the tag,
            // so a delayed write of an earlier term fails. That delayed write could make the record
            // solo, and the other server could not take over although it has all entries.
            State::Unknown => self.may_resync(view),
        }
    }

    /// Returns whether the next decision needs a fresh read. A pre-vote and the check of a solo
    /// record normally write nothing, so no compare-and-swap would reveal an outdated record.
    fn needs_fresh_read(&self, view: &View) -> bool {
        let requested = self.request.as_ref().map(|request| request.message.kind);
        requested == Some(RaftKind::PreVote) || self.stays_solo(view)
    }

    /// Returns whether the record is solo for this leader, and no resync is possible yet.
    fn stays_solo(&self, view: &View) -> bool {
        let State::Solo { is_resyncing } = self.state(view) else { return false };
        !(is_resyncing && self.may_resync(view))
    }

    /// Returns whether an in-sync record is safe, which lets the witness elect the other server.
    ///
    /// That server must have each entry that was committed with the witness, or its election would
    /// lose it. `acked_index` covers this term. An entry of the leader's own term covers earlier
    /// terms and processes, by Raft's log matching property. The other server must also know that
    /// the membership is committed, or it could wait for the vote of a server that was deleted.
    fn may_resync(&self, view: &View) -> bool {
        let needed = self.acked_index.max(view.own_term_index);
        view.other_works
            && view.other_knows_members
            && view.other_matched.min(view.durable_index) >= needed
    }

    /// Decides as the leader whether to replace `old`, the stored record of the witness.
    ///
    /// While the other server is down or behind, the leader needs a "solo" record, which lets it
    /// commit with the witness alone. Once that server has caught up, an "in-sync" record lets the
    /// witness elect either of them again.
    fn decide_as_leader(&mut self, old: &Record, view: &View) -> Decision {
        // The witness has voted in a later term, so this leader steps down. If it overwrote that
        // vote with a solo record, both servers would commit with the witness (split brain).
        if old.term > view.term {
            // Any message with a higher term makes the engine step down.
            self.respond(RaftKind::AppendResponse, old.term);
            return Decision::Keep;
        }

        // The record already says what this leader needs. Restart the timer of the periodic check.
        let is_own_solo = old.is_solo_for(self.own_id) && old.term == view.term;
        if self.stays_solo(view) && is_own_solo {
            self.age = 0;
            return Decision::Keep;
        }

        // This is safe even if `old` is solo for the other server, in an earlier term. This leader
        // has then won without the witness, so Raft guarantees that it has all committed entries.
        if self.stays_solo(view) || !view.other_works {
            return Decision::WriteSolo;
        }

        // The other server has every entry that was committed with the witness: the caller has
        // checked that in `has_work`. From now on, the log of a candidate must reach `end`.
        let index = view.other_matched.min(view.durable_index);
        Decision::WriteInSync { end: LogId { term: view.term, index } }
    }

    /// Decides in the name of the witness (the tiebreaker of two servers) whether this server gets
    /// the vote or pre-vote that it has requested.
    ///
    /// `old` is the stored state of the witness: its term, the `end` of its log, and whether one
    /// server may commit without the other ("solo"). The response is queued at once, except for a
    /// granted vote: [`confirm`](Self::confirm) sends that when the vote is stored.
    fn decide_vote(&mut self, old: &Record, view: &View) -> Decision {
        let Some(VoteRequest { message: request, .. }) = &self.request else {
            return Decision::Keep;
        };

        let may_lack_entries = self.may_lack_committed_entries(request.log_id, old);
        self.refusal = may_lack_entries.then_some(*old);

        // The witness votes once per term, because a second vote could elect a second leader.
        let is_granted = !may_lack_entries && request.term > old.term;
        let is_vote = request.kind == RaftKind::Vote;
        if is_vote && is_granted {
            // The vote is the compare-and-swap itself. Both candidates may have read the same
            // record, so a vote that followed from the read alone could elect both of them.
            return Decision::WriteSolo;
        }

        // Pre-votes and rejections do not change the record.
        let kind = if is_vote { RaftKind::VoteResponse } else { RaftKind::PreVoteResponse };
        if is_granted {
            self.respond(kind, request.term);
        } else {
            self.reject_candidate(kind, old.term.max(view.term));
        }
        self.request = None;
        Decision::Keep
    }

    /// Returns whether the stored record `old` shows that this server, whose log ends at
    /// `last_entry`, may lack committed entries.
    fn may_lack_committed_entries(&self, last_entry: LogId, old: &Record) -> bool {
        // The other server may have committed any number of entries alone, which this one lacks.
        let is_solo_for_other = old.is_solo && old.server != Some(self.own_id);
        // Raft's election restriction: the candidate's log must be at least as up to date as the
        // witness's, or its election would lose committed entries.
        let is_behind = last_entry < old.end;
        is_solo_for_other || is_behind
    }

    /// Queues the rejection of a vote or pre-vote, as a response of this `kind`.
    fn reject_candidate(&mut self, kind: RaftKind, term: u64) {
        let response = self.respond(kind, term);
        response.reject = true;

        // Read the record again for the next request, after a pause.
        self.last_read = None;
        self.pause = self.pause_ticks();
    }

    /// Gives up the right to commit alone with the witness, after this server has left the voters.
    /// Returns the next operation on the witness's record, or `None` if nothing is left to do.
    ///
    /// While the record grants that right (it is "solo" for this server), the witness votes for no
    /// other server, so the remaining servers would tolerate no failure. The new record lets it
    /// vote for any candidate whose log reaches the entry `end`.
    fn release(&mut self, non_voter: NonVoter, term: u64, nonce: u64) -> Option<Operation> {
        let Some((old, tag)) = self.last_read.take() else {
            return if self.has_released { None } else { Some(Operation::Read) };
        };

        // If this server has committed no entry of the record's term, it may run on an old image of
        // its disk. An `end` from its log could then omit committed entries, so the record stays.
        let may_be_old_image = non_voter.committed.term < old.term;
        if !old.is_solo_for(self.own_id) || may_be_old_image {
            self.has_released = true;
            return None;
        }

        // `end` must cover each entry that this server has committed with the witness. Its commit
        // index does so if it is still in the record's term, or has not restarted since it led in
        // that term. Otherwise, the commit index may be too low, but the log still has all these
        // entries.
        let knows_commit = term == old.term || non_voter.led_term == Some(old.term);
        let end = if knows_commit { non_voter.committed } else { non_voter.last };

        let record = Record {
            number: self.highest_number + 1,
            nonce,
            end: end.max(old.end),
            is_solo: false,
            ..old
        };
        Some(Operation::Replace { tag, record })
    }

    /// Returns the pause after a rejected vote.
    fn pause_ticks(&self) -> u64 {
        self.election_ticks.div_ceil(10)
    }

    /// Queues a response to the engine, and returns it so that the caller can set further fields.
    fn respond(&mut self, kind: RaftKind, term: u64) -> &mut RaftMessage {
        self.responses.push(RaftMessage { kind, term, ..RaftMessage::default() });
        self.responses.last_mut().expect("one was just added")
    }
}

/// The ticks for which a request for a vote is delayed, so that the other server has a whole tick
/// to respond first. Otherwise, each election would write the object and make the record solo.
const WAIT_FOR_OTHER: u64 = 2;
