//! Finds contradictions without a search, regardless of the number of concurrent operations.

use crate::history::Moment;

use super::register::{Need, Register, Step};

/// Returns whether a value must have been in the register at a time when it cannot have been.
///
/// A value that is written once is in the register for one interval. Consider all completed
/// operations that write or require it, their first end, and their last call. If the first end is
/// earlier, the register contains the value during the whole time between them. These zones of two
/// values must not overlap (Gibbons and Korach). If the last call is earlier, the register contains
/// the value at some point between them, and this interval must not be inside the zone of another
/// value.
///
/// The search would find the same contradictions, but could take too long with many concurrent
/// operations.
pub(super) fn contradict(register: &Register) -> bool {
    let mut values = vec![Value::default(); register.values];
    for step in &register.steps {
        if let Some(value) = step.set {
            values[value].writers += 1;
            values[value].written = Some(step.call);
            values[value].include(step);
        }
        if let Need::Equal(value) = step.need {
            values[value].needed |= step.end.is_some();
            values[value].include(step);
        }
    }

    // A required value must have a write. Value 0 is exempt: the register is empty at first.
    let values = &values[1..];
    if values.iter().any(|value| value.needed && value.writers == 0) {
        return true;
    }

    // No operation can have seen a value before its only write began.
    let once = values.iter().filter(|value| value.writers == 1);
    let spans: Vec<_> = once.filter_map(Value::span).collect();
    if spans.iter().any(|span| span.first_end < span.written) {
        return true;
    }

    // Zones must not overlap.
    let (mut zones, moments): (Vec<Span>, Vec<Span>) =
        spans.into_iter().partition(|span| span.first_end < span.last_call);
    zones.sort_by_key(|span| span.first_end);
    if zones.windows(2).any(|pair| pair[1].first_end < pair[0].last_call) {
        return true;
    }

    // The interval of any other value must not be inside a zone.
    moments.iter().any(|span| {
        let begun = zones.partition_point(|zone| zone.first_end < span.last_call);
        begun > 0 && span.first_end < zones[begun - 1].last_call
    })
}

/// The facts about a value that follow from the operations.
#[derive(Clone, Default)]
struct Value {
    writers: usize,
    needed: bool,
    written: Option<Moment>,
    last_call: Option<Moment>,
    first_end: Option<Moment>,
}

#[derive(Clone, Copy)]
struct Span {
    written: Moment,
    last_call: Moment,
    first_end: Moment,
}

impl Value {
    /// Adds a step, unless it may not have taken effect.
    fn include(&mut self, step: &Step) {
        if let Some(end) = step.end {
            self.last_call = self.last_call.max(Some(step.call));
            self.first_end = Some(self.first_end.map_or(end, |first| first.min(end)));
        }
    }

    fn span(&self) -> Option<Span> {
        let Self { written, last_call, first_end, .. } = *self;
        Some(Span { written: written?, last_call: last_call?, first_end: first_end? })
    }
}
