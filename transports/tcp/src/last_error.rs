//! Remembers an error for a moment, so that the node can name it as the cause of a failure.

use std::error::Error;
use std::time::{Duration, Instant};

use kontiki::Chain;

#[derive(Default)]
pub(crate) struct LastError(Option<(String, Instant)>);

impl LastError {
    pub(crate) fn set(&mut self, error: &(dyn Error + 'static), now: Instant) {
        self.0 = Some((Chain(error).to_string(), now));
    }

    /// Returns the text of the error, unless it is too old to explain the present.
    pub(crate) fn recent(&self, now: Instant) -> Option<String> {
        let (text, occurred_at) = self.0.as_ref()?;
        (now < *occurred_at + MAX_AGE).then(|| text.clone())
    }
}

/// Longer than the pauses after which a leader repeats an append, with the default timeouts.
const MAX_AGE: Duration = Duration::from_secs(20);
