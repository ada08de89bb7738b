//! Records all events of a simulation as a hash and optionally as text.

#[derive(Debug)]
pub(super) struct Trace {
    pub(super) hash: u64,
    /// `None` unless the text is kept.
    pub(super) lines: Option<Vec<String>>,
}

impl Default for Trace {
    fn default() -> Self {
        Self { hash: FNV_OFFSET, lines: None }
    }
}

impl Trace {
    pub(super) fn event(&mut self, event: TraceEvent, numbers: &[u64]) {
        self.number(event as u64);
        numbers.iter().for_each(|&number| self.number(number));
        self.line(|| format!("{event:?} {numbers:?}"));
    }

    /// Adds an event of the test. The hash covers only its numbers.
    pub(super) fn custom(&mut self, name: &str, numbers: &[u64]) {
        numbers.iter().for_each(|&number| self.number(number));
        self.line(|| format!("{name} {numbers:?}"));
    }

    /// Adds a line that the hash does not cover.
    pub(super) fn line(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push(line());
        }
    }

    /// Returns a hash of some bytes, for events with much data.
    pub(super) fn digest(bytes: &[u8]) -> u64 {
        bytes.iter().fold(FNV_OFFSET, |hash, &byte| fnv(hash, byte))
    }

    fn number(&mut self, number: u64) {
        self.hash = number.to_le_bytes().iter().fold(self.hash, |hash, &byte| fnv(hash, byte));
    }
}

/// An event of the simulated machines. The hash covers the number, so that names can change.
#[derive(Clone, Copy, Debug)]
pub(super) enum TraceEvent {
    Connect = 1,
    Drift = 2,
    Exit = 3,
    FileOperation = 4,
    Kill = 5,
    OpenFile = 6,
    Pause = 7,
    Read = 8,
    Resume = 9,
    Timer = 10,
    WallClock = 11,
}

fn fnv(hash: u64, byte: u8) -> u64 {
    (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
}

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
