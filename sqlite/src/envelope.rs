//! An envelope wraps a command with all inputs besides the database on which its result depends:
//! the time, a random seed, and settings.
//!
//! The proposer decides these values, so servers with different clocks and options still get the
//! same result. `docs/formats.md` describes the bytes.

use std::ops::Range;

use kontiki::Bytes;

/// What a server does for an envelope.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Operation<'a> {
    /// Calls `apply` of the application.
    Command(&'a [u8]),
    /// Begins to compute the hash of the whole content.
    CompareContent,
    /// Runs a migration if it is the next one. Since version 8, it must also have failed exactly
    /// `failed_attempts` times, so that the proposals of several servers cause one attempt.
    Migrate { number: u32, failed_attempts: u32, sql: &'a str },
    /// Adds an agreement, in JSON, to the history.
    Record(&'a [u8]),
    /// Shrinks the file.
    Vacuum,
}

/// The values that the proposer adds to an operation.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct ProposerInputs {
    pub(crate) has_foreign_keys: bool,
    /// Whether the rules of data version 8 apply, and not those of version 7. Version 8 adds the
    /// history, and the cascades and checks of migrations. The proposer sets the flag once that
    /// version is active, so all servers apply a command by the same rules.
    pub(crate) is_version_8: bool,
    /// Whether the rules of data version 11 apply, too: a migration enforces foreign keys while it
    /// runs, and the response to a typed command is in kontiki's default format instead of JSON.
    pub(crate) is_version_11: bool,
    /// The milliseconds since 1970.
    pub(crate) time: u64,
    pub(crate) seed: [u8; 32],
    /// The limit for the steps of SQLite's virtual machine, or 0 for none.
    pub(crate) max_steps: u64,
    /// The schema version without which a command is rejected, or 0 for any. The proposer sets it
    /// only if data version 9 is active.
    pub(crate) needs: u32,
    /// The rows that a command may change. Only [`limit_rows`] sets it, on the leader.
    pub(crate) max_rows: Option<u32>,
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
        getrandom::fill(seeds.as_flattened_mut())?;
        self.0.extend(&seeds[1..]);
        Ok(seeds[0])
    }
}

impl<'a> Envelope<'a> {
    /// Decodes a command from the log: an operation, and the proposer's time, random seed and
    /// settings. Returns `None` if the bytes are truncated, or have an unknown operation or flag.
    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (&[kind, flags], rest) = bytes.split_first_chunk()?;
        let (time, rest) = rest.split_first_chunk::<8>()?;
        let (seed, rest) = rest.split_first_chunk::<32>()?;
        let (max_steps, rest) = rest.split_first_chunk::<8>()?;

        if flags & !KNOWN_FLAGS != 0 {
            return None;
        }
        let has_foreign_keys = flags & FLAG_FOREIGN_KEYS != 0;
        let is_version_8 = flags & FLAG_VERSION_8 != 0;
        let is_version_11 = flags & FLAG_VERSION_11 != 0;

        let has_row_limit = flags & FLAG_ROW_LIMIT != 0;
        let has_needs = flags & FLAG_NEEDS != 0;
        let (needs, rest) = if has_needs { rest.split_first_chunk()? } else { (&[0; 4], rest) };

        let operation = match (kind, rest) {
            (KIND_COMMAND, command) => Operation::Command(command),
            (KIND_MIGRATE, rest) => {
                let (number, rest) = rest.split_first_chunk::<4>()?;
                // Formats before version 8 lack the count of failed attempts, which is then 0.
                let (failed_attempts, sql) =
                    if is_version_8 { rest.split_first_chunk()? } else { (&[0; 4], rest) };
                Operation::Migrate {
                    number: u32::from_le_bytes(*number),
                    failed_attempts: u32::from_le_bytes(*failed_attempts),
                    sql: str::from_utf8(sql).ok()?,
                }
            }
            (KIND_VACUUM, []) => Operation::Vacuum,
            (KIND_COMPARE_CONTENT, []) => Operation::CompareContent,
            (KIND_RECORD, json) if is_version_8 => Operation::Record(json),
            // The kind is unknown in this data format, or has unexpected content.
            _ => return None,
        };

        let inputs = ProposerInputs {
            has_foreign_keys,
            is_version_8,
            is_version_11,
            time: u64::from_le_bytes(*time),
            seed: *seed,
            max_steps: u64::from_le_bytes(*max_steps),
            needs: u32::from_le_bytes(*needs),
            max_rows: seed.last_chunk().filter(|_| has_row_limit).copied().map(u32::from_le_bytes),
        };
        Some(Self { operation, inputs })
    }

    /// Encodes the envelope for the log: the kind of the operation, the proposer's inputs, and then
    /// the content of the operation.
    pub(crate) fn encode(&self) -> Bytes {
        let ProposerInputs {
            has_foreign_keys,
            is_version_8,
            is_version_11,
            time,
            seed,
            max_steps,
            needs,
            max_rows: _,
        } = &self.inputs;

        let no_content: &[u8] = &[];
        let mut migration_fields = Vec::new();
        let (kind, content) = match self.operation {
            Operation::Command(command) => (KIND_COMMAND, command),
            Operation::Migrate { number, failed_attempts, sql } => {
                migration_fields.extend(number.to_le_bytes());
                // Formats before version 8 lack this field.
                if *is_version_8 {
                    migration_fields.extend(failed_attempts.to_le_bytes());
                }
                (KIND_MIGRATE, sql.as_bytes())
            }
            Operation::Vacuum => (KIND_VACUUM, no_content),
            Operation::CompareContent => (KIND_COMPARE_CONTENT, no_content),
            Operation::Record(json) => (KIND_RECORD, json),
        };

        let mut flags = 0;
        if *has_foreign_keys {
            flags |= FLAG_FOREIGN_KEYS;
        }
        if *is_version_8 {
            flags |= FLAG_VERSION_8;
        }
        if *is_version_11 {
            flags |= FLAG_VERSION_11;
        }

        let mut needs_field = Vec::new();
        if *needs > 0 {
            flags |= FLAG_NEEDS;
            needs_field.extend(needs.to_le_bytes());
        }

        let head = [kind, flags];
        let time = &time.to_le_bytes();
        let max_steps = &max_steps.to_le_bytes();
        [head.as_slice(), time, seed, max_steps, &needs_field, &migration_fields, content]
            .concat()
            .into()
    }
}

/// Limits the rows that the command in an encoded envelope may change. Other operations stay as
/// they are. The limit replaces the end of the seed, because the envelope may have no room.
pub(crate) fn limit_rows(envelope: &mut [u8], max_rows: u32) {
    if let [KIND_COMMAND, flags, rest @ ..] = envelope
        && let Some(seed_end) = rest.get_mut(ROW_LIMIT_BYTES)
    {
        *flags |= FLAG_ROW_LIMIT;
        seed_end.copy_from_slice(&max_rows.to_le_bytes());
    }
}

/// The place of the limit after the flags: the last four bytes of the seed, which follows the time.
const ROW_LIMIT_BYTES: Range<usize> = 36..40;
/// The bytes of an envelope before the script of a migration.
pub(crate) const MIGRATION_HEAD_BYTES: usize = 58;

// The first byte of an envelope.
const KIND_COMMAND: u8 = 0;
const KIND_MIGRATE: u8 = 1;
const KIND_VACUUM: u8 = 2;
const KIND_COMPARE_CONTENT: u8 = 3;
const KIND_RECORD: u8 = 4;

// The bits of the second byte.
const FLAG_FOREIGN_KEYS: u8 = 1;
const FLAG_VERSION_8: u8 = 2;
const FLAG_NEEDS: u8 = 4;
const FLAG_VERSION_11: u8 = 8;
const FLAG_ROW_LIMIT: u8 = 16;
const KNOWN_FLAGS: u8 =
    FLAG_FOREIGN_KEYS | FLAG_VERSION_8 | FLAG_NEEDS | FLAG_VERSION_11 | FLAG_ROW_LIMIT;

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
        let inputs = ProposerInputs {
            has_foreign_keys: true,
            is_version_8: false,
            is_version_11: false,
            time: 2,
            seed: [3; 32],
            max_steps: 4,
            needs: 0,
            max_rows: None,
        };
        let fields =
            [&[1, 2, 0, 0, 0, 0, 0, 0, 0][..], &[3; 32], &[4, 0, 0, 0, 0, 0, 0, 0]].concat();
        let cases: [(_, u8, &[u8]); 4] = [
            (Operation::Command(b"ab"), 0, b"ab"),
            (Operation::Migrate { number: 5, failed_attempts: 0, sql: "ab" }, 1, b"\x05\0\0\0ab"),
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
        let cases: [(_, u8, &[u8]); 2] = [
            (
                Operation::Migrate { number: 5, failed_attempts: 6, sql: "" },
                1,
                b"\x05\0\0\0\x06\0\0\0",
            ),
            (Operation::Record(b"12345678"), 4, b"12345678"),
        ];
        for (operation, kind, content) in cases {
            let inputs = ProposerInputs { is_version_8: true, ..inputs };
            let bytes = [&[kind, 3], &fields[1..], content].concat();
            assert_eq!(bytes.len(), MIGRATION_HEAD_BYTES);
            assert_eq!(Envelope { operation, inputs }.encode(), bytes);
            assert_eq!(Envelope::decode(&bytes), Some(Envelope { operation, inputs }));
        }

        let inputs = ProposerInputs { is_version_8: true, needs: 7, ..inputs };
        let envelope = Envelope { operation: Operation::Command(b"ab"), inputs };
        let bytes = [&[0, 7], &fields[1..], b"\x07\0\0\0ab"].concat();
        assert_eq!(envelope.encode(), bytes);
        assert_eq!(Envelope::decode(&bytes), Some(envelope));
        assert_eq!(Envelope::decode(&bytes[..53]), None);

        let inputs = ProposerInputs { is_version_11: true, ..inputs };
        let envelope = Envelope { inputs, ..envelope };
        let bytes = [&[0, 15], &bytes[2..]].concat();
        assert_eq!(envelope.encode(), bytes);
        assert_eq!(Envelope::decode(&bytes), Some(envelope));
        assert_eq!(Envelope::decode(&[&[0, 47], &bytes[2..]].concat()), None);

        let mut limited = bytes.clone();
        limit_rows(&mut limited, 9);
        assert_eq!(limited, [&[0, 31], &bytes[2..38], &[9, 0, 0, 0], &bytes[42..]].concat());
        assert_eq!(Envelope::decode(&limited).unwrap().inputs.max_rows, Some(9));
    }
}
