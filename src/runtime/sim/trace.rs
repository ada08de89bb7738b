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
        for &number in numbers {
            self.number(number);
        }
        self.line(|| format!("{event:?} {numbers:?}"));
    }

    /// Adds an event of the test. The hash covers only its numbers.
    pub(super) fn custom(&mut self, name: &str, numbers: &[u64]) {
        for &number in numbers {
            self.number(number);
        }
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
        let (words, rest) = bytes.as_chunks();
        let mut hash = mix(FNV_OFFSET, bytes.len() as u64);
        for word in words {
            hash = mix(hash, u64::from_le_bytes(*word));
        }
        rest.iter().fold(hash, |hash, &byte| mix(hash, byte.into()))
    }

    fn number(&mut self, number: u64) {
        self.hash = mix(self.hash, number);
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

/// Like FNV-1a, but with whole words: hashing each byte would be a third of the CPU time of an
/// unoptimized test. The rotation lets the high bits of a word affect the low bits of the hash.
fn mix(hash: u64, word: u64) -> u64 {
    (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
}

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
