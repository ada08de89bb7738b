//! The file in which the old release records its steps.
//!
//! It begins with [`MARKER`]. Each step has six little-endian `u64`: its kind, 1 if it has a group,
//! the group, the term, the index, and 1 if it has a state. The command, the response and the state
//! follow, each after its length as a `u64`. The last step is [`Kind::End`].

use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kontiki::{GroupId, LogId};
use kontiki_values::excerpt;

use super::{Place, RehearsalError};

/// Something that a state machine has done.
#[derive(Debug, Default)]
pub(super) struct Step {
    pub(super) kind: Kind,
    pub(super) at: Place,
    pub(super) command: Bytes,
    pub(super) response: Bytes,
    /// The snapshot after the step.
    pub(super) state: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Kind {
    /// The state machine has applied a command.
    Command = 1,
    /// All groups have ended.
    #[default]
    End = 2,
    /// The state machine has applied the last command of the log, or the last one before a backup.
    LastState = 3,
    /// The state machine has restored a snapshot or a backup.
    Restored = 4,
}

impl Step {
    /// Returns whether both steps have the same cause.
    pub(super) fn matches(&self, other: &Self) -> bool {
        (self.kind, self.at, &self.command) == (other.kind, other.at, &other.command)
    }

    fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let Place { group, log_id: LogId { term, index } } = self.at;
        let has_group = u64::from(group.is_some());
        let group_number = group.unwrap_or_default().0;
        let has_state = u64::from(self.state.is_some());
        for number in [self.kind as u64, has_group, group_number, term, index, has_state] {
            to.write_all(&number.to_le_bytes())?;
        }

        for bytes in [&self.command, &self.response].into_iter().chain(&self.state) {
            to.write_all(&(bytes.len() as u64).to_le_bytes())?;
            to.write_all(bytes)?;
        }
        Ok(())
    }

    fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut numbers = [0; 6];
        for number in &mut numbers {
            *number = read_number(from)?;
        }
        let [kind, has_group, group, term, index, has_state] = numbers;

        let kinds = [Kind::Command, Kind::End, Kind::LastState, Kind::Restored];
        let kind = kinds.into_iter().find(|known| *known as u64 == kind);
        let group = (has_group == 1).then_some(GroupId(group));
        Ok(Self {
            kind: kind.ok_or_else(|| invalid("the recording is damaged"))?,
            at: Place { group, log_id: LogId { term, index } },
            command: read_bytes(from)?,
            response: read_bytes(from)?,
            state: if has_state == 1 { Some(read_bytes(from)?) } else { None },
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            Kind::Command => write!(f, "the command `{}` at {}", excerpt(&self.command), self.at),
            Kind::End => write!(f, "no further group"),
            Kind::LastState => write!(f, "no command after {}", self.at),
            Kind::Restored => write!(f, "a snapshot at {}", self.at),
        }
    }
}

pub(super) struct Writer {
    file: BufWriter<File>,
    path: PathBuf,
    /// The size of the last state that was written.
    state_bytes: u64,
}

impl Writer {
    pub(super) fn create(path: &Path) -> Result<Self, RehearsalError> {
        let file = File::create_new(path).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => RehearsalError::RecordingExists { path: path.into() },
            _ => RehearsalError::file("creating", path)(error),
        })?;
        let mut file = BufWriter::new(file);
        file.write_all(MARKER).map_err(RehearsalError::file("writing", path))?;
        Ok(Self { file, path: path.into(), state_bytes: 0 })
    }

    pub(super) fn write(&mut self, step: &Step) -> Result<(), RehearsalError> {
        if let Some(state) = &step.state {
            self.state_bytes = state.len() as u64;
        }

        step.write(&mut self.file).map_err(RehearsalError::file("writing", &self.path))?;
        if step.kind == Kind::End {
            self.file.flush().map_err(RehearsalError::file("writing", &self.path))?;
        }
        Ok(())
    }

    /// Returns whether a state should be written, this many commands after the last one.
    pub(super) fn is_state_due(&self, commands: u64) -> bool {
        commands * STATE_BYTES_PER_COMMAND >= self.state_bytes
    }
}

pub(super) struct Reader {
    file: BufReader<File>,
    path: PathBuf,
}

impl Reader {
    pub(super) fn open(path: &Path) -> Result<Self, RehearsalError> {
        let open = || {
            let mut file = BufReader::new(File::open(path)?);
            let mut marker = Vec::new();
            file.by_ref().take(MARKER.len() as u64).read_to_end(&mut marker)?;
            if marker != MARKER {
                return Err(invalid("`Rehearsal::record` has not written this file"));
            }
            Ok(Self { file, path: path.into() })
        };
        open().map_err(RehearsalError::file("reading", path))
    }

    pub(super) fn read(&mut self) -> Result<Step, RehearsalError> {
        let step = Step::read(&mut self.file).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => invalid("the recording is incomplete"),
            _ => error,
        });
        step.map_err(RehearsalError::file("reading", &self.path))
    }
}

fn read_number(from: &mut impl Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}

fn read_bytes(from: &mut impl Read) -> io::Result<Bytes> {
    // A corrupt length must not cause a large allocation.
    let len = read_number(from)?;
    let mut bytes = Vec::new();
    from.take(len).read_to_end(&mut bytes)?;
    if (bytes.len() as u64) < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes.into())
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// The beginning of the file, with the version of its format. Later releases must read this format.
const MARKER: &[u8] = b"kontiki rehearsal 1\n";
/// The average size of the recorded states for each command. The time of a rehearsal then depends
/// on the sum of the sizes of the log and the state, not on their product.
const STATE_BYTES_PER_COMMAND: u64 = 1 << 10;
