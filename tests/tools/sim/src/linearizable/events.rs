//! The calls and returns on a register in real-time order, without those that a search has
//! executed.

use super::register::Step;

/// The event at a position of the list.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Event {
    Call(usize),
    End,
    Return,
}

/// A doubly linked ring. Removing an operation and restoring it in reverse order takes constant
/// time. The position of a call is the number of its step.
pub(super) struct Events {
    next: Vec<u32>,
    previous: Vec<u32>,
    /// `true` for each step that has a return.
    returns: Vec<bool>,
}

impl Events {
    /// Links the calls and returns of all steps into a ring, in the order of time.
    ///
    /// With `n` steps, node `i` is the call of step `i`, and node `n + i` is its return. Node `2 *
    /// n` is the sentinel at which the ring begins and ends.
    pub(super) fn new(steps: &[Step]) -> Self {
        let n = steps.len();
        let calls = steps.iter().enumerate().map(|(index, step)| (step.call, index));
        let ends = steps.iter().enumerate();
        let ends = ends.filter_map(|(index, step)| step.end.map(|end| (end, n + index)));
        // At the same moment, calls sort before returns because their nodes are lower. Operations
        // whose order is not known thus count as concurrent.
        let mut order: Vec<_> = calls.chain(ends).collect();
        order.sort_unstable();

        let node_count = u32::try_from(2 * n + 1).expect("a history fits in memory");
        let mut events = Self {
            next: vec![0; node_count as usize],
            previous: vec![0; node_count as usize],
            returns: steps.iter().map(|step| step.end.is_some()).collect(),
        };
        let sentinel = node_count - 1;
        let mut last = sentinel;
        for (_, node) in order {
            let node = node as u32;
            events.join(last, node);
            last = node;
        }
        events.join(last, sentinel);
        events
    }

    pub(super) fn first(&self) -> usize {
        self.next[2 * self.returns.len()] as usize
    }

    pub(super) fn after(&self, cursor: usize) -> usize {
        self.next[cursor] as usize
    }

    pub(super) fn at(&self, cursor: usize) -> Event {
        let n = self.returns.len();
        match cursor {
            cursor if cursor < n => Event::Call(cursor),
            cursor if cursor < 2 * n => Event::Return,
            _ => Event::End,
        }
    }

    pub(super) fn take(&mut self, step: usize) {
        self.unlink(step);
        if self.returns[step] {
            self.unlink(self.returns.len() + step);
        }
    }

    /// Restores the step that was removed last.
    pub(super) fn put_back(&mut self, step: usize) {
        if self.returns[step] {
            self.link(self.returns.len() + step);
        }
        self.link(step);
    }

    fn unlink(&mut self, node: usize) {
        self.join(self.previous[node], self.next[node]);
    }

    fn link(&mut self, node: usize) {
        self.next[self.previous[node] as usize] = node as u32;
        self.previous[self.next[node] as usize] = node as u32;
    }

    fn join(&mut self, left: u32, right: u32) {
        self.next[left as usize] = right;
        self.previous[right as usize] = left;
    }
}
