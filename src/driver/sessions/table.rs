//! The sessions of a cluster. Every server applies the same entries to its table, so all of them
//! accept the same commands.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::responses::Responses;
use crate::common::codec::{Encoder, Field, fields, read};
use crate::common::id::SessionId;
use crate::driver::comparison_record::ComparisonRecord;
use crate::error::DecodeError;
use crate::state::sessions::{CommandId, Outcome, SessionLimits};
use crate::state::time::LogTime;

/// The sessions of a cluster, and the commands that were applied in them.
#[derive(Debug, Default)]
pub(crate) struct SessionTable {
    /// The time of the state. It is stored and restored with the sessions.
    pub(crate) state_time: LogTime,
    /// What comparisons have found about the state. It is stored with the sessions, too.
    pub(crate) comparisons: ComparisonRecord,
    limits: SessionLimits,
    /// The log time. Only entries of the leader advance it, because the clocks of the servers
    /// differ.
    now: Duration,
    sessions: BTreeMap<SessionId, StoredSession>,
    /// The sessions in order of their last use.
    by_last_use: BTreeMap<u64, SessionId>,
    /// The number of uses of all sessions.
    uses: u64,
    responses: Responses,
}

#[derive(Debug, Default)]
struct StoredSession {
    /// The number of the last use, which is unique among all sessions.
    last_use: u64,
    /// The log time of the last use.
    used_at: Duration,
    applied: AppliedNumbers,
}

impl SessionTable {
    /// Adds a session, and evicts the oldest sessions and responses that exceed the new `limits`.
    pub(crate) fn register(&mut self, id: SessionId, limits: SessionLimits) {
        self.limits = limits;
        self.sessions.entry(id).or_default();
        self.touch(id);

        while self.sessions.len() > limits.max_sessions as usize {
            self.remove_oldest();
        }
        self.responses.limit(limits.max_response_bytes);
    }

    /// Advances the log time, and removes expired sessions.
    pub(crate) fn advance(&mut self, step: Duration) {
        self.now = self.now.saturating_add(step);

        // The last use may have been just before a step, so one more step must pass.
        let timeout = self.limits.timeout.saturating_add(self.limits.step());
        while let Some(oldest) = self.by_last_use.values().next()
            && let Some(session) = self.sessions.get(oldest)
            && self.now - session.used_at > timeout
        {
            self.remove_oldest();
        }
    }

    /// Returns whether to apply a command, and marks it as applied.
    pub(crate) fn accept(&mut self, id: CommandId) -> bool {
        let Some(session) = self.touch(id.session) else { return false };
        session.applied.insert(id.number)
    }

    /// Stores the response to an applied command. Returns it encoded for
    /// [`Outcome::decode`].
    pub(crate) fn store(&mut self, id: CommandId, response: &[u8]) -> Bytes {
        let response = self.responses.push(id, &Outcome::RESPONSE_HEAD, response);
        self.responses.limit(self.limits.max_response_bytes);
        response
    }

    /// Returns the encoded response to a command that was not accepted.
    pub(crate) fn response_to(&self, id: CommandId) -> Bytes {
        if !self.has_applied(id) {
            return Outcome::Expired.encode();
        }

        match self.responses.get(id) {
            Some(response) => response.clone(),
            None => Outcome::AlreadyApplied.encode(),
        }
    }

    pub(crate) fn clear_responses(&mut self) {
        self.responses = Responses::default();
    }

    /// Returns the interval at which the leader must [`advance`](Self::advance) the log time, or
    /// `None` if there are no sessions.
    pub(crate) fn step(&self) -> Option<Duration> {
        (!self.sessions.is_empty()).then(|| self.limits.step())
    }

    /// Returns whether a command has had its effect. Returns `false` for an unknown session.
    pub(crate) fn has_applied(&self, id: CommandId) -> bool {
        self.sessions.get(&id.session).is_some_and(|session| session.applied.contains(id.number))
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = self.encode_sessions();
        if !self.sessions.is_empty() {
            for (id, response) in self.responses.iter() {
                out.put(id).put(&response.len()).raw(response);
            }
        }
        out.into_bytes()
    }

    /// Encodes the table for a checkpoint. The responses may take megabytes.
    pub(crate) fn encode_without_responses(&self) -> Bytes {
        self.encode_sessions().into_bytes()
    }

    fn encode_sessions(&self) -> Encoder {
        let mut out = Encoder::default();
        if self.comparisons.at > 0 {
            out.raw(&HAS_COMPARISONS).put(&self.comparisons);
        }
        if self.state_time > LogTime::ZERO {
            out.raw(&HAS_TIME).put(&self.state_time.as_nanos());
        }
        if self.sessions.is_empty() {
            return out;
        }

        out.put(&self.limits).put(&self.now).put(&self.sessions.len());
        for (id, session) in &self.sessions {
            out.put(id).put(session);
        }
        out
    }

    /// Decodes the table of client sessions, with which each snapshot begins. It has four optional
    /// sections: the record of comparisons, the replicated clock of the state machine, the
    /// sessions, and the responses that are stored for retries.
    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let mut table = Self::default();

        if bytes.starts_with(&HAS_COMPARISONS) {
            (_, table.comparisons) = read::<([u8; HAS_COMPARISONS.len()], _)>(&mut bytes)?;
        }
        // The marker `HAS_TIME`, a `u64` of zero, precedes the clock.
        if bytes.starts_with(&HAS_TIME) {
            let (_marker, nanos): (u64, u64) = read(&mut bytes)?;
            table.state_time = LogTime::from_nanos(nanos);
        }
        if bytes.is_empty() {
            return Ok(table);
        }

        table.decode_sessions(&mut bytes)?;
        table.decode_responses(bytes)?;
        Ok(table)
    }

    /// Reads the section with the sessions into this table.
    fn decode_sessions(&mut self, bytes: &mut Bytes) -> Result<(), DecodeError> {
        // The sessions begin with their timeout. Zero is invalid, because it looks like `HAS_TIME`.
        if bytes.starts_with(&HAS_TIME) {
            return Err(DecodeError::Invalid { field: "the timeout of sessions" });
        }
        self.limits = read(bytes)?;
        // Sessions expire by their own clock.
        self.now = read(bytes)?;

        let session_count: u64 = read(bytes)?;
        for _ in 0..session_count {
            let id = read(bytes)?;
            let session = read(bytes)?;
            self.insert_decoded(id, session)?;
        }
        Ok(())
    }

    /// Reads the stored responses, which take up all of `bytes`, into this table.
    fn decode_responses(&mut self, mut bytes: Bytes) -> Result<(), DecodeError> {
        while !bytes.is_empty() {
            let id = read(&mut bytes)?;
            let len = read(&mut bytes)?;
            if len > bytes.len() {
                return Err(DecodeError::Truncated);
            }
            let response = bytes.split_to(len);
            // A stored response already includes its header, so none is prepended.
            self.responses.push(id, &[], &response);
        }
        Ok(())
    }

    /// Adds a decoded session. Returns an error if it contradicts the rest of the table.
    fn insert_decoded(&mut self, id: SessionId, session: StoredSession) -> Result<(), DecodeError> {
        let last_use = session.last_use;
        let is_repeated =
            self.by_last_use.contains_key(&last_use) || self.sessions.contains_key(&id);
        let is_use_valid = session.used_at <= self.now && (1..u64::MAX).contains(&last_use);
        if is_repeated || !is_use_valid {
            return Err(DecodeError::Invalid { field: "the last use of a session" });
        }

        self.by_last_use.insert(last_use, id);
        self.sessions.insert(id, session);
        self.uses = self.uses.max(last_use);
        Ok(())
    }

    /// Records a use of a session, if it exists.
    fn touch(&mut self, id: SessionId) -> Option<&mut StoredSession> {
        let session = self.sessions.get_mut(&id)?;
        self.uses += 1;
        self.by_last_use.remove(&session.last_use);
        self.by_last_use.insert(self.uses, id);
        session.last_use = self.uses;
        session.used_at = self.now;
        Some(session)
    }

    fn remove_oldest(&mut self) {
        if let Some((_, id)) = self.by_last_use.pop_first() {
            self.sessions.remove(&id);
        }
        if self.sessions.is_empty() {
            self.clear_responses();
        }
    }
}

/// The numbers of the applied commands of a session.
///
/// Concurrent commands may be applied in any order. Clients use consecutive numbers, so few bits
/// are stored.
#[derive(Debug)]
struct AppliedNumbers {
    /// All numbers below 64 times this value are applied.
    first_word: u64,
    /// One bit for each following number.
    words: VecDeque<u64>,
}

impl Default for AppliedNumbers {
    fn default() -> Self {
        // There is no command with the number 0.
        Self { first_word: 0, words: VecDeque::from([1]) }
    }
}

impl AppliedNumbers {
    /// Adds a number. Returns `false` if it was applied before, or if it is too high.
    fn insert(&mut self, number: u64) -> bool {
        let Some(offset) = (number / WORD_BITS).checked_sub(self.first_word) else { return false };
        let index = match usize::try_from(offset) {
            Ok(index) if index < MAX_WORDS => index,
            _ => return false,
        };
        if self.words.len() <= index {
            self.words.resize(index + 1, 0);
        }

        let bit = 1 << (number % WORD_BITS);
        let is_new = self.words[index] & bit == 0;
        self.words[index] |= bit;

        // Full words at the front need no memory.
        while self.words.front() == Some(&u64::MAX) {
            self.words.pop_front();
            self.first_word += 1;
        }
        is_new
    }

    fn contains(&self, number: u64) -> bool {
        let Some(offset) = (number / WORD_BITS).checked_sub(self.first_word) else { return true };
        let Ok(index) = usize::try_from(offset) else { return false };

        let bit = 1 << (number % WORD_BITS);
        self.words.get(index).is_some_and(|word| word & bit != 0)
    }
}

fields! { StoredSession { last_use, used_at, applied } }

impl Field for AppliedNumbers {
    fn write(&self, out: &mut Encoder) {
        out.put(&self.first_word).put(&self.words.len());
        for word in &self.words {
            out.put(word);
        }
    }

    fn read(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        let (first_word, len): (u64, usize) = read(bytes)?;
        if len > MAX_WORDS {
            return Err(DecodeError::Invalid { field: "the numbers of a session" });
        }

        let words = (0..len).map(|_| read(bytes)).collect::<Result<_, _>>()?;
        Ok(Self { first_word, words })
    }
}

/// Precedes the record of comparisons. It looks like the time zero, which is never stored.
const HAS_COMPARISONS: [u8; 16] = [0; 16];
/// Precedes the time of the state. Sessions begin with their timeout instead, which is never zero.
const HAS_TIME: [u8; 8] = [0; 8];
/// A session remembers the numbers of this many times 64 commands after its first unapplied one.
const MAX_WORDS: usize = 1_024;
const WORD_BITS: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn session(number: u64) -> SessionId {
        SessionId::from_random(number, number)
    }

    fn command(session: SessionId, number: u64) -> CommandId {
        CommandId { session, number }
    }

    fn limits(max_sessions: u32, max_response_bytes: u64) -> SessionLimits {
        SessionLimits { timeout: Duration::from_secs(100), max_sessions, max_response_bytes }
    }

    #[test]
    fn repeated_command_gets_the_stored_response() {
        let mut table = SessionTable::default();
        let (a, b) = (command(session(1), 1), command(session(1), 2));
        assert!(!table.accept(a), "the session is not registered yet");
        assert_eq!(Outcome::decode(&table.response_to(a)), Outcome::Expired);
        table.register(a.session, limits(10, 2 * 128 + 5));
        assert!(table.accept(b) && table.accept(a), "commands may be applied in any order");
        let response = table.store(b, b"b");
        assert_eq!(Outcome::decode(&response), Outcome::Response("b".into()));
        table.store(a, b"a");
        assert!(!table.accept(a) && !table.accept(b));
        assert_eq!(Outcome::decode(&table.response_to(a)), Outcome::Response("a".into()));
        // The limit is reached, so the oldest response is dropped.
        let c = command(session(1), 3);
        assert!(table.accept(c));
        table.store(c, b"c");
        assert_eq!(Outcome::decode(&table.response_to(b)), Outcome::AlreadyApplied);
        assert_eq!(Outcome::decode(&table.response_to(c)), Outcome::Response("c".into()));
    }

    #[test]
    fn session_expires_after_its_timeout() {
        let mut table = SessionTable::default();
        assert_eq!(table.step(), None);
        table.register(session(1), limits(10, 1_000));
        table.register(session(2), limits(10, 1_000));
        assert_eq!(table.step(), Some(Duration::from_secs(10)));
        for step in 0..11 {
            assert!(table.accept(command(session(2), 1 + step)));
            assert!(table.sessions.contains_key(&session(1)), "after {step} steps");
            table.advance(Duration::from_secs(10));
        }
        table.advance(Duration::from_secs(10));
        assert!(!table.accept(command(session(1), 1)));
        assert!(table.accept(command(session(2), 20)), "it was used recently");
    }

    #[test]
    fn new_session_replaces_the_least_recently_used_one() {
        let mut table = SessionTable::default();
        table.register(session(1), limits(2, 1_000));
        table.register(session(2), limits(2, 1_000));
        assert!(table.accept(command(session(1), 1)));
        table.register(session(3), limits(2, 1_000));
        assert!(!table.accept(command(session(2), 1)));
        assert!(table.accept(command(session(1), 2)));
        // A repeated registration changes nothing.
        table.register(session(1), limits(2, 1_000));
        assert!(!table.accept(command(session(1), 2)));
    }

    /// The result of each command is the same as with a set of all numbers.
    #[test]
    fn numbers_are_accepted_once() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut applied = AppliedNumbers::default();
        let mut expected = std::collections::BTreeSet::from([0]);
        for round in 0..20_000 {
            let number = rng.u64(round / 2..round + 1_000);
            assert_eq!(applied.insert(number), expected.insert(number), "{number}");
            let other = rng.u64(..round + 1_000);
            assert_eq!(applied.contains(other), expected.contains(&other), "{other}");
        }
    }

    #[test]
    fn memory_for_numbers_is_limited() {
        let mut applied = AppliedNumbers::default();
        // The number 1 is missing.
        let accepted = (2..1_000_000).take_while(|&number| applied.insert(number)).count();
        assert_eq!(accepted, 64 * MAX_WORDS - 2);
        assert!(!applied.insert(u64::MAX) && !applied.contains(u64::MAX));
        assert!(applied.insert(1), "the missing one is still accepted");
        assert!(applied.words.is_empty());
    }

    #[test]
    fn time_is_stored_with_and_without_sessions() {
        let mut table = SessionTable { state_time: LogTime::from_nanos(7), ..Default::default() };
        assert_eq!(table.encode()[..], [0, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0]);
        for _ in 0..2 {
            let decoded = SessionTable::decode(table.encode()).unwrap();
            assert_eq!(format!("{decoded:?}"), format!("{table:?}"));
            table.register(session(1), limits(5, 1_000));
        }
    }

    #[test]
    fn decoded_table_is_the_same() {
        let mut table = SessionTable::default();
        assert!(table.encode().is_empty());
        table.register(session(1), limits(5, 1_000));
        table.register(session(2), limits(5, 1_000));
        table.advance(Duration::from_secs(7));
        for number in [1, 2, 70] {
            assert!(table.accept(command(session(2), number)));
            table.store(command(session(2), number), b"response");
        }
        let bytes = table.encode();
        let decoded = SessionTable::decode(bytes.clone()).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{table:?}"));
        for len in 1..bytes.len() {
            // A shorter table is invalid, unless only responses are missing.
            if let Ok(shorter) = SessionTable::decode(bytes.slice(..len)) {
                assert_eq!(shorter.sessions.len(), 2);
            }
        }
    }
}
