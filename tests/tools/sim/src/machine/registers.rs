//! The state machine that the simulator's own clients use.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, Snapshot, StateMachine};

use super::Stored;

/// A map from numbers to numbers, which the simulator's own clients use. Clones share the same map.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registers(Arc<Mutex<Values>>);

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Values {
    pub(crate) values: BTreeMap<u64, u64>,
    /// The index of the last applied command.
    at: u64,
}

impl Values {
    pub(crate) fn ballast_bytes(&self) -> u64 {
        self.values.get(&BALLAST_KEY).copied().unwrap_or(0)
    }

    /// Executes a write, and returns the previous value of its register.
    fn apply(&mut self, write: Write) -> Option<u64> {
        match write {
            Write::CompareAndSet { key, expected, value } => {
                let previous = self.values.get(&key).copied();
                if previous == expected {
                    self.values.insert(key, value);
                }
                previous
            }
            Write::Delete { key } => self.values.remove(&key),
            Write::Put { key, value } => self.values.insert(key, value),
        }
    }
}

/// Decodes the response to a write, which contains the previous value.
pub(crate) fn previous_value(mut response: &[u8]) -> Option<u64> {
    let has_value = response.try_get_u8().ok()? == 1;
    let value = response.try_get_u64_le().ok()?;
    has_value.then_some(value)
}

/// A write to a register.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Write {
    CompareAndSet { key: u64, expected: Option<u64>, value: u64 },
    Delete { key: u64 },
    Put { key: u64, value: u64 },
}

impl Write {
    const COMPARE_AND_SET: u8 = 0;
    const DELETE: u8 = 1;
    const PUT: u8 = 2;

    pub(crate) fn encode(self) -> Bytes {
        let (tag, key, value, expected) = match self {
            Self::CompareAndSet { key, expected, value } => {
                (Self::COMPARE_AND_SET, key, value, expected)
            }
            Self::Delete { key } => (Self::DELETE, key, 0, None),
            Self::Put { key, value } => (Self::PUT, key, value, None),
        };

        let mut bytes = BytesMut::with_capacity(26);
        bytes.put_u8(tag);
        bytes.put_u64_le(key);
        bytes.put_u64_le(value);
        bytes.put_u8(u8::from(expected.is_some()));
        bytes.put_u64_le(expected.unwrap_or_default());
        bytes.freeze()
    }

    fn decode(mut bytes: Bytes) -> Result<Self, BoxError> {
        let tag = bytes.try_get_u8()?;
        let key = bytes.try_get_u64_le()?;
        let value = bytes.try_get_u64_le()?;
        let has_expected = bytes.try_get_u8()? == 1;
        let expected_value = bytes.try_get_u64_le()?;
        let expected = has_expected.then_some(expected_value);

        Ok(match tag {
            Self::COMPARE_AND_SET => Self::CompareAndSet { key, expected, value },
            Self::DELETE => Self::Delete { key },
            _ => Self::Put { key, value },
        })
    }
}

impl Registers {
    /// Returns the value of a key, and the index of the last command that this server has applied.
    pub(crate) fn read(&self, key: u64) -> (Option<u64>, u64) {
        let values = self.lock();
        (values.values.get(&key).copied(), values.at)
    }

    pub(crate) fn of(stored: &Stored) -> Self {
        Self(Arc::new(Mutex::new(stored.values.clone())))
    }

    /// Returns whether two servers have the same state, apart from a planned corruption.
    pub(crate) fn is_equal(&self, other: &Self) -> bool {
        let without_corruption = |registers: &Self| {
            let mut values = registers.lock().clone();
            values.values.remove(&CORRUPT_KEY);
            values
        };
        without_corruption(self) == without_corruption(other)
    }

    /// Changes the state without a command.
    pub(crate) fn corrupt(&self) {
        self.lock().values.insert(CORRUPT_KEY, 0);
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.lock().values.contains_key(&CORRUPT_KEY)
    }

    pub(crate) fn ballast_bytes(&self) -> u64 {
        self.lock().ballast_bytes()
    }

    /// Returns the size of a snapshot: a log index, all keys and values, and the ballast.
    pub(super) fn snapshot_bytes(&self) -> u64 {
        let values = self.lock();
        8 + 16 * values.values.len() as u64 + values.ballast_bytes()
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Values> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies all commands, and passes the value that each one has found to `respond`.
    fn apply_all(
        &self,
        commands: Vec<Command>,
        mut respond: impl FnMut(Option<u64>),
    ) -> Result<(), BoxError> {
        let mut values = self.lock();
        for command in commands {
            values.at = command.log_id.index;
            let write = Write::decode(command.data)?;
            let previous = values.apply(write);
            respond(previous);
        }
        Ok(())
    }
}

#[async_trait]
impl StateMachine for Registers {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::with_capacity(commands.len());
        self.apply_all(commands, |previous| {
            let mut response = BytesMut::with_capacity(9);
            response.put_u8(u8::from(previous.is_some()));
            response.put_u64_le(previous.unwrap_or_default());
            responses.push(response.freeze());
        })?;
        Ok(responses)
    }

    async fn apply_without_responses(&mut self, commands: Vec<Command>) -> Result<(), BoxError> {
        self.apply_all(commands, |_| {})
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(self.lock().clone()))
    }

    async fn restore(&mut self, meta: &SnapshotMeta, mut from: ByteReader) -> Result<(), BoxError> {
        let mut bytes = Vec::new();
        from.read_to_end(&mut bytes).await?;
        let mut bytes = Bytes::from(bytes);

        let mut restored = Values { at: bytes.try_get_u64_le()?, ..Values::default() };
        while !bytes.is_empty() {
            let key = bytes.try_get_u64_le()?;
            let value = bytes.try_get_u64_le()?;
            restored.values.insert(key, value);
            if key == BALLAST_KEY {
                bytes.try_copy_to_slice(&mut vec![0; usize::try_from(value)?])?;
            }
        }

        if meta.system.is_empty() {
            // A backup, which replaces a newer state at this position of the log.
            restored.at = meta.log_id.index;
        }
        *self.lock() = restored;
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }

    fn has_comparable_snapshots(&self) -> bool {
        true
    }
}

#[async_trait]
impl Snapshot for Values {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        sink.write_all(&self.at.to_le_bytes()).await?;
        for (key, value) in self.values {
            sink.write_all(&key.to_le_bytes()).await?;
            sink.write_all(&value.to_le_bytes()).await?;
            if key == BALLAST_KEY {
                sink.write_all(&vec![0; usize::try_from(value)?]).await?;
            }
        }
        Ok(())
    }
}

/// The value of this register is a number of bytes that each snapshot has in addition. The state
/// can thus grow and shrink on the disks without taking memory.
pub(crate) const BALLAST_KEY: u64 = u64::MAX - 1;
/// No client uses this register, so a state that has it is corrupt.
const CORRUPT_KEY: u64 = u64::MAX - 2;
