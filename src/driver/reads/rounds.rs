//! Groups linearizable reads into read-index rounds (section 6.4 of the Raft thesis).

use std::collections::{BTreeMap, VecDeque};

/// Callers of type `T`, by their round and the state of their read.
#[derive(Debug)]
pub(crate) struct ReadRounds<T> {
    /// Reads that do not belong to a round yet.
    pending: Vec<T>,
    /// The rounds in progress, oldest first.
    rounds: VecDeque<Round<T>>,
    last_round: u64,
    /// Confirmed reads, by the index that must be applied first.
    confirmed: BTreeMap<u64, Vec<T>>,
    /// The total number of reads.
    count: usize,
}

#[derive(Debug)]
struct Round<T> {
    number: u64,
    callers: Vec<T>,
}

/// A read that was removed before it could complete.
pub(crate) struct RemovedRead<T> {
    pub(crate) caller: T,
    pub(crate) was_confirmed: bool,
}

impl<T> Default for ReadRounds<T> {
    fn default() -> Self {
        Self {
            pending: Vec::new(),
            rounds: VecDeque::new(),
            last_round: 0,
            confirmed: BTreeMap::new(),
            count: 0,
        }
    }
}

impl<T> ReadRounds<T> {
    pub(crate) fn push(&mut self, caller: T) {
        self.pending.push(caller);
        self.count += 1;
    }

    /// Starts a round with all pending reads and returns its number. Returns `None` if there are no
    /// reads or if `max_rounds` are in progress.
    ///
    /// A read never joins a round that is already in progress, because the index of that round may
    /// be older than the read.
    pub(crate) fn begin(&mut self, max_rounds: usize) -> Option<u64> {
        if self.pending.is_empty() { None } else { self.begin_empty(max_rounds) }
    }

    /// Like [`begin`](Self::begin), but also if there are no reads.
    pub(crate) fn begin_empty(&mut self, max_rounds: usize) -> Option<u64> {
        if self.rounds.len() >= max_rounds {
            return None;
        }

        self.last_round += 1;
        let callers = std::mem::take(&mut self.pending);
        self.rounds.push_back(Round { number: self.last_round, callers });
        Some(self.last_round)
    }

    /// Returns the oldest round in progress.
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.rounds.front().map(|round| round.number)
    }

    /// Returns whether reads wait for the start of a round.
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Confirms the reads that wait for the start of a round. Returns their number.
    pub(crate) fn confirm_pending(&mut self, index: u64) -> usize {
        let count = self.pending.len();
        self.confirmed.entry(index).or_default().append(&mut self.pending);
        count
    }

    /// Abandons all rounds, for example after a leader change. Their reads join the next one.
    pub(crate) fn abandon_all(&mut self) {
        self.pending.extend(self.rounds.drain(..).flat_map(|round| round.callers));
    }

    /// Abandons round `number` if it is still in progress, for example because a message was lost.
    /// Its reads join the next one.
    pub(crate) fn abandon(&mut self, number: u64) {
        if let Some(offset) = self.rounds.iter().position(|round| round.number == number)
            && let Some(round) = self.rounds.remove(offset)
        {
            self.pending.extend(round.callers);
        }
    }

    /// Confirms round `number` at `index`, and all earlier ones: the leader still led after they
    /// had begun, and had committed at least as much. Responses to abandoned rounds are ignored.
    pub(crate) fn confirm(&mut self, number: u64, index: u64) {
        while self.rounds.front().is_some_and(|round| round.number <= number)
            && let Some(round) = self.rounds.pop_front()
        {
            self.confirmed.entry(index).or_default().extend(round.callers);
        }
    }

    /// Removes and returns the confirmed reads whose index is applied, with that index.
    pub(crate) fn take_confirmed_up_to(&mut self, applied: u64) -> Vec<(u64, T)> {
        let mut taken = Vec::new();
        while let Some(first) = self.confirmed.first_entry()
            && *first.key() <= applied
        {
            let index = *first.key();
            taken.extend(first.remove().into_iter().map(|caller| (index, caller)));
        }
        self.count -= taken.len();
        taken
    }

    /// Removes and returns confirmed reads for which `is_remote` returns `true`. These reads wait
    /// for the index on another server.
    pub(crate) fn take_confirmed_if(&mut self, is_remote: impl Fn(&T) -> bool) -> Vec<(u64, T)> {
        let mut taken = Vec::new();
        for (&index, callers) in &mut self.confirmed {
            let remote = callers.extract_if(.., |caller| is_remote(caller));
            taken.extend(remote.map(|caller| (index, caller)));
        }
        self.confirmed.retain(|_, callers| !callers.is_empty());
        self.count -= taken.len();
        taken
    }

    /// Removes and returns all reads for which `filter` returns `true`.
    pub(crate) fn take_if(&mut self, filter: impl Fn(&T) -> bool) -> Vec<RemovedRead<T>> {
        let mut taken = Vec::new();

        let in_rounds = self.rounds.iter_mut().map(|round| &mut round.callers);
        for callers in in_rounds.chain([&mut self.pending]) {
            for caller in callers.extract_if(.., |caller| filter(caller)) {
                taken.push(RemovedRead { caller, was_confirmed: false });
            }
        }
        for callers in self.confirmed.values_mut() {
            for caller in callers.extract_if(.., |caller| filter(caller)) {
                taken.push(RemovedRead { caller, was_confirmed: true });
            }
        }

        self.count -= taken.len();
        taken
    }

    /// Drops spare capacity.
    pub(crate) fn free_memory(&mut self) {
        self.pending.shrink_to_fit();
        self.rounds.shrink_to_fit();
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// P28.
    #[test]
    fn read_never_joins_an_earlier_round() {
        let mut reads = ReadRounds::default();
        assert_eq!(reads.begin(1), None);
        reads.push("a");
        assert_eq!(reads.begin(1), Some(1));
        reads.push("b");
        assert_eq!(reads.begin(1), None);
        reads.confirm(1, 7);
        assert_eq!(reads.take_confirmed_up_to(6), []);
        assert_eq!(reads.take_confirmed_up_to(7), [(7, "a")]);
        assert_eq!(reads.begin(1), Some(2));
        reads.abandon_all();
        reads.confirm(2, 8);
        assert_eq!(reads.take_confirmed_up_to(9), [], "an abandoned round confirms no reads");
        assert_eq!(reads.begin(1), Some(3));
        reads.abandon(2);
        reads.confirm(3, 8);
        assert_eq!(reads.take_confirmed_up_to(9), [(8, "b")], "round 3 was not abandoned");
    }

    #[test]
    fn rounds_overlap() {
        let mut reads = ReadRounds::default();
        let begin = |reads: &mut ReadRounds<_>, read| {
            reads.push(read);
            reads.begin(2)
        };
        assert_eq!(begin(&mut reads, "a"), Some(1));
        assert_eq!(begin(&mut reads, "b"), Some(2));
        assert_eq!(begin(&mut reads, "c"), None);
        reads.confirm(1, 7);
        assert_eq!(reads.take_confirmed_up_to(9), [(7, "a")]);
        assert_eq!(reads.begin(2), Some(3));
        reads.confirm(3, 8);
        assert_eq!(
            reads.take_confirmed_up_to(9),
            [(8, "b"), (8, "c")],
            "a later round confirms earlier ones"
        );
        assert_eq!(begin(&mut reads, "d"), Some(4));
        assert_eq!(begin(&mut reads, "e"), Some(5));
        reads.abandon(4);
        reads.confirm(5, 9);
        assert_eq!(reads.take_confirmed_up_to(9), [(9, "e")]);
        assert_eq!(reads.begin(2), Some(6), "the reads of the abandoned round");
    }

    #[test]
    fn reads_are_counted_until_removed() {
        let mut reads = ReadRounds::default();
        (1..=3).for_each(|n| reads.push(n));
        reads.begin(1);
        reads.push(4);
        assert_eq!(reads.len(), 4);
        assert_eq!(reads.take_if(|&n| n == 1 || n == 4).len(), 2);
        reads.confirm(1, 5);
        assert_eq!(reads.len(), 2);
        assert_eq!(reads.take_confirmed_if(|&n| n == 2), [(5, 2)]);
        assert_eq!(reads.take_confirmed_up_to(5), [(5, 3)]);
        assert_eq!(reads.len(), 0);
    }
}
