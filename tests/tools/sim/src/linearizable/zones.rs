//! Finds contradictions without a search, regardless of the number of concurrent operations.

use crate::history::Moment;

use super::register::{Need, Register, Step};

/// Returns whether a value must have been in the register at a time when it cannot have been.
///
/// This is the zone test of Gibbons and Korach, for values that are written only once. Of all
/// completed operations that write or observe such a value, take the first end and the last call:
///
/// - If the first end is earlier, they enclose a *forward zone*. The register must have had the
///   value during the whole zone.
/// - Otherwise, they enclose a *backward zone*. The register must have had the value at some point
///   of the zone.
///
/// The search would find the same contradictions, but could take too long with many concurrent
/// operations.
pub(super) fn contradict(register: &Register) -> bool {
    let values = collect_values(register);

    // A required value must have a write. Value 0 is exempt: the register is empty at first.
    let values = &values[1..];
    if values.iter().any(|value| value.needed && value.writers == 0) {
        return true;
    }

    // No operation can have seen a value before its only write began.
    let written_once = values.iter().filter(|value| value.writers == 1);
    let spans: Vec<_> = written_once.filter_map(Value::span).collect();
    if spans.iter().any(|span| span.first_end < span.write_call) {
        return true;
    }

    zones_conflict(spans)
}

/// Returns what the operations reveal about each value, indexed by the number of the value.
fn collect_values(register: &Register) -> Vec<Value> {
    let mut values = vec![Value::default(); register.values];
    for step in &register.steps {
        if let Some(value) = step.set {
            values[value].writers += 1;
            values[value].write_call = Some(step.call);
            values[value].include(step);
        }
        if let Need::Equal(value) = step.need {
            values[value].needed |= step.end.is_some();
            values[value].include(step);
        }
    }
    values
}

/// Returns whether the zones require the register to have two values at the same time.
fn zones_conflict(spans: Vec<Span>) -> bool {
    let (mut forward_zones, backward_zones): (Vec<Span>, Vec<Span>) =
        spans.into_iter().partition(|span| span.first_end < span.last_call);

    // Forward zones must not overlap.
    forward_zones.sort_by_key(|span| span.first_end);
    if forward_zones.windows(2).any(|pair| pair[1].first_end < pair[0].last_call) {
        return true;
    }

    // Nor may a backward zone lie inside a forward zone. Only the last forward zone that begins
    // before it can contain it.
    backward_zones.iter().any(|span| {
        let begun = forward_zones.partition_point(|zone| zone.first_end < span.last_call);
        begun > 0 && span.first_end < forward_zones[begun - 1].last_call
    })
}

/// The facts about a value that follow from the operations.
#[derive(Clone, Default)]
struct Value {
    writers: usize,
    needed: bool,
    write_call: Option<Moment>,
    last_call: Option<Moment>,
    first_end: Option<Moment>,
}

#[derive(Clone, Copy)]
struct Span {
    write_call: Moment,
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
        let Self { write_call, last_call, first_end, .. } = *self;
        Some(Span { write_call: write_call?, last_call: last_call?, first_end: first_end? })
    }
}
