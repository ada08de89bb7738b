//! The stored responses of all sessions. Those of expired sessions are dropped like the others.
//!
//! Every command adds a response and drops the oldest one, while only a retry looks one up. So the
//! responses form a queue, and the index of a session is a sorted queue, which changes at its ends.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};

use crate::common::id::SessionId;
use crate::state::sessions::CommandId;

#[derive(Debug, Default)]
pub(super) struct Responses {
    /// Oldest first.
    stored: VecDeque<(CommandId, Bytes)>,
    /// The number of responses that were dropped from `stored`.
    dropped: usize,
    /// The stored responses of each session, in the order of their numbers.
    places: BTreeMap<SessionId, VecDeque<Place>>,
    /// The size of all responses, with their overhead.
    bytes: u64,
    /// Free space for short responses, so that they need no allocation each.
    buffer: BytesMut,
}

#[derive(Clone, Copy, Debug)]
struct Place {
    /// The number of the command in its session.
    number: u64,
    /// The index in `stored`, plus `dropped`. It may wrap around.
    sequence: usize,
}

impl Place {
    /// Returns the index in `stored`, after `dropped` responses were removed from its front.
    fn index(self, dropped: usize) -> usize {
        self.sequence.wrapping_sub(dropped)
    }
}

impl Responses {
    /// Stores a copy of `head` and `rest` as one response, and returns it.
    pub(super) fn push(&mut self, id: CommandId, head: &[u8], rest: &[u8]) -> Bytes {
        let response = self.copy(head, rest);
        self.bytes += counted_bytes(&response);

        let places = self.places.entry(id.session).or_default();
        match search(places, id.number) {
            // The session had expired, and was registered again.
            Ok(slot) => {
                let (_, stored) = &mut self.stored[places[slot].index(self.dropped)];
                self.bytes -= counted_bytes(stored);
                *stored = response.clone();
            }
            Err(slot) => {
                let sequence = self.dropped.wrapping_add(self.stored.len());
                places.insert(slot, Place { number: id.number, sequence });
                self.stored.push_back((id, response.clone()));
            }
        }
        response
    }

    /// Drops the oldest responses until the others take at most `max_bytes`.
    pub(super) fn limit(&mut self, max_bytes: u64) {
        while self.bytes > max_bytes
            && let Some((id, response)) = self.stored.pop_front()
        {
            self.bytes -= counted_bytes(&response);
            self.dropped = self.dropped.wrapping_add(1);

            let places = self.places.get_mut(&id.session).expect("each response has a place");
            let slot = search(places, id.number).expect("each response has a place");
            places.remove(slot);
            if places.is_empty() {
                self.places.remove(&id.session);
            } else if places.len() < places.capacity() / 4 {
                // Each session could otherwise keep the memory of its busiest time.
                places.shrink_to(2 * places.len());
            }
        }
    }

    pub(super) fn get(&self, id: CommandId) -> Option<&Bytes> {
        let places = self.places.get(&id.session)?;
        let slot = search(places, id.number).ok()?;
        let (_, response) = &self.stored[places[slot].index(self.dropped)];
        Some(response)
    }

    /// Returns all responses, oldest first.
    pub(super) fn iter(&self) -> impl Iterator<Item = &(CommandId, Bytes)> {
        self.stored.iter()
    }

    /// Concatenates `head` and `rest`. Short responses share a buffer.
    fn copy(&mut self, head: &[u8], rest: &[u8]) -> Bytes {
        let len = head.len() + rest.len();
        if len > MAX_SHARED_BYTES {
            return [head, rest].concat().into();
        }

        if self.buffer.capacity() < len {
            self.buffer = BytesMut::with_capacity(BUFFER_BYTES);
        }
        self.buffer.extend_from_slice(head);
        self.buffer.extend_from_slice(rest);
        self.buffer.split().freeze()
    }
}

/// Like a binary search, but first tries the usual cases: the oldest number, and a new one.
fn search(places: &VecDeque<Place>, number: u64) -> Result<usize, usize> {
    match (places.front(), places.back()) {
        (Some(first), _) if first.number == number => Ok(0),
        (_, Some(last)) if last.number < number => Err(places.len()),
        _ => places.binary_search_by_key(&number, |place| place.number),
    }
}

/// Returns the size that counts for the limit. All servers must drop the same responses, so no
/// release may count differently.
fn counted_bytes(response: &Bytes) -> u64 {
    RESPONSE_OVERHEAD_BYTES + response.len() as u64
}

/// The memory of a stored response in addition to its bytes.
const RESPONSE_OVERHEAD_BYTES: u64 = 128;
/// The size of a buffer that responses share. A caller that keeps one of them keeps all of it.
const BUFFER_BYTES: usize = 512;
const MAX_SHARED_BYTES: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    /// The definition of the stored responses, which all releases share.
    #[derive(Default)]
    struct Model(Vec<(CommandId, Bytes)>);

    impl Model {
        fn push(&mut self, id: CommandId, response: Bytes, max_bytes: usize) {
            match self.0.iter_mut().find(|(stored, _)| *stored == id) {
                Some((_, old)) => *old = response,
                None => self.0.push((id, response)),
            }
            while self.0.iter().map(|(_, it)| 128 + it.len()).sum::<usize>() > max_bytes {
                self.0.remove(0);
            }
        }
    }

    #[test]
    fn responses_are_kept_replaced_and_dropped_as_in_a_list() {
        for seed in 0..30 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let (sessions, window, max_bytes) =
                (rng.u64(1..5), rng.u64(1..200), rng.usize(..9_000));
            let mut responses = Responses { dropped: usize::MAX - 100, ..Responses::default() };
            let mut model = Model::default();
            for round in 0..500 {
                let mut draw_id = || {
                    let session = SessionId::from_random(1, rng.u64(..sessions));
                    CommandId { session, number: round + rng.u64(..window) }
                };
                let (id, other) = (draw_id(), draw_id());
                let rest = vec![round as u8; rng.usize(..2 * MAX_SHARED_BYTES)];
                let stored = responses.push(id, b"!", &rest);
                assert_eq!(stored, [&b"!"[..], &rest].concat());
                responses.limit(max_bytes as u64);
                model.push(id, stored, max_bytes);
                assert!(responses.iter().eq(&model.0), "seed {seed}, round {round}");
                let expected = model.0.iter().find(|(id, _)| *id == other).map(|(_, it)| it);
                assert_eq!(responses.get(other), expected, "seed {seed}, round {round}");
            }
        }
    }

    #[test]
    fn session_does_not_keep_the_memory_of_a_burst() {
        let mut responses = Responses::default();
        let session = SessionId::from_random(1, 1);
        for number in 1..10_000 {
            responses.push(CommandId { session, number }, b"", b"");
        }
        responses.limit(10 * RESPONSE_OVERHEAD_BYTES);
        assert!(responses.places[&session].capacity() < 50);
    }
}
