//! An envelope wraps a command with all inputs besides the database on which its result depends:
//! the time, a random seed, and settings.
//!
//! The proposer decides these values, so servers with different clocks and options still get the
//! same result. `docs/formats.md` describes the bytes.

use kontiki::Bytes;

/// What a server does for an envelope.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Operation<'a> {
    /// Calls `apply` of the application.
    Command(&'a [u8]),
    /// Begins to compute the hash of the whole content.
    CompareContent,
    /// Runs a migration, unless the schema has this version already.
    Migrate { number: u32, sql: &'a str },
    /// Shrinks the file.
    Vacuum,
}

/// The values that the proposer adds to an operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct ProposerInputs {
    pub(crate) has_foreign_keys: bool,
    /// The milliseconds since 1970.
    pub(crate) time: u64,
    pub(crate) seed: [u8; 32],
    /// The limit for the steps of SQLite's virtual machine, or 0 for none.
    pub(crate) max_steps: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Envelope<'a> {
    pub(crate) operation: Operation<'a>,
    pub(crate) inputs: ProposerInputs,
}

/// Random seeds, fetched from the operating system in batches. One system call per seed would take
/// 5% of the CPU time of a small command.
#[derive(Default)]
pub(crate) struct SeedPool(Vec<[u8; 32]>);

impl SeedPool {
    pub(crate) fn take(&mut self) -> Result<[u8; 32], getrandom::Error> {
        if let Some(seed) = self.0.pop() {
            return Ok(seed);
        }
        let mut seeds = [[0; 32]; 64];
        getrandom::getrandom(seeds.as_flattened_mut())?;
        self.0.extend(&seeds[1..]);
        Ok(seeds[0])
    }
}

impl<'a> Envelope<'a> {
    /// Returns `None` if the bytes are truncated, or have an unknown operation or flag.
    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (&[kind, flags], rest) = bytes.split_first_chunk()?;
        let (time, rest) = rest.split_first_chunk()?;
        let (seed, rest) = rest.split_first_chunk()?;
        let (max_steps, rest) = rest.split_first_chunk()?;
        let operation = match (kind, rest) {
            (0, command) => Operation::Command(command),
            (1, rest) => {
                let (number, sql) = rest.split_first_chunk()?;
                let (number, sql) = (u32::from_le_bytes(*number), str::from_utf8(sql).ok()?);
                Operation::Migrate { number, sql }
            }
            (2, []) => Operation::Vacuum,
            (3, []) => Operation::CompareContent,
            _ => return None,
        };
        let [time, max_steps] = [*time, *max_steps].map(u64::from_le_bytes);
        let inputs = ProposerInputs { has_foreign_keys: flags == 1, time, seed: *seed, max_steps };
        (flags <= 1).then_some(Self { operation, inputs })
    }

    pub(crate) fn encode(&self) -> Bytes {
        let (kind, number, content) = match self.operation {
            Operation::Command(command) => (0, None, command),
            Operation::Migrate { number, sql } => (1, Some(number.to_le_bytes()), sql.as_bytes()),
            Operation::Vacuum => (2, None, &[][..]),
            Operation::CompareContent => (3, None, &[][..]),
        };
        let ProposerInputs { has_foreign_keys, time, seed, max_steps } = &self.inputs;
        let head = [kind, u8::from(*has_foreign_keys)];
        let number = number.as_ref().map_or(&[][..], |number| number);
        [&head, &time.to_le_bytes()[..], seed, &max_steps.to_le_bytes(), number, content]
            .concat()
            .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_seed_is_used_twice() {
        let mut seeds = SeedPool::default();
        let taken: std::collections::BTreeSet<_> =
            (0..200).map(|_| seeds.take().unwrap()).collect();
        assert_eq!(taken.len(), 200);
    }

    #[test]
    fn encoding_does_not_change() {
        let inputs =
            ProposerInputs { has_foreign_keys: true, time: 2, seed: [3; 32], max_steps: 4 };
        let fields =
            [&[1, 2, 0, 0, 0, 0, 0, 0, 0][..], &[3; 32], &[4, 0, 0, 0, 0, 0, 0, 0]].concat();
        let cases: [(_, u8, &[u8]); 4] = [
            (Operation::Command(b"ab"), 0, b"ab"),
            (Operation::Migrate { number: 5, sql: "ab" }, 1, b"\x05\0\0\0ab"),
            (Operation::Vacuum, 2, b""),
            (Operation::CompareContent, 3, b""),
        ];
        for (operation, kind, content) in cases {
            let (envelope, bytes) =
                (Envelope { operation, inputs }, [&[kind], &fields[..], content].concat());
            assert_eq!(envelope.encode(), bytes);
            assert_eq!(Envelope::decode(&bytes), Some(envelope));
            assert_eq!(Envelope::decode(&bytes[..49]), None);
        }
    }
}
