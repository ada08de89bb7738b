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

/// Decodes the response to a write, which contains the previous value.
pub(crate) fn found(response: &[u8]) -> Option<u64> {
    let mut response = response;
    let some = response.try_get_u8().ok()? == 1;
    response.try_get_u64_le().ok().filter(|_| some)
}

/// A write to a register.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Write {
    CompareAndSet { key: u64, expected: Option<u64>, value: u64 },
    Delete { key: u64 },
    Put { key: u64, value: u64 },
}

impl Write {
    pub(crate) fn encode(self) -> Bytes {
        let (tag, key, value, expected) = match self {
            Self::CompareAndSet { key, expected, value } => (0, key, value, expected),
            Self::Delete { key } => (1, key, 0, None),
            Self::Put { key, value } => (2, key, value, None),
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
        let (tag, key, value) =
            (bytes.try_get_u8()?, bytes.try_get_u64_le()?, bytes.try_get_u64_le()?);
        let some = bytes.try_get_u8()? == 1;
        let expected = Some(bytes.try_get_u64_le()?).filter(|_| some);
        Ok(match tag {
            0 => Self::CompareAndSet { key, expected, value },
            1 => Self::Delete { key },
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

    /// Returns whether two servers have the same state.
    pub(crate) fn is_equal(&self, other: &Self) -> bool {
        let other = other.lock().clone();
        *self.lock() == other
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
            let (key, set) = match write {
                Write::CompareAndSet { key, value, .. } | Write::Put { key, value } => {
                    (key, Some(value))
                }
                Write::Delete { key } => (key, None),
            };
            let found = values.values.get(&key).copied();
            let fits = !matches!(write, Write::CompareAndSet { expected, .. } if expected != found);
            match set {
                Some(value) if fits => drop(values.values.insert(key, value)),
                None => drop(values.values.remove(&key)),
                Some(_) => {}
            }
            respond(found);
        }
        Ok(())
    }
}

#[async_trait]
impl StateMachine for Registers {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::with_capacity(commands.len());
        self.apply_all(commands, |found| {
            let mut response = BytesMut::with_capacity(9);
            response.put_u8(u8::from(found.is_some()));
            response.put_u64_le(found.unwrap_or_default());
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
            restored.values.insert(bytes.try_get_u64_le()?, bytes.try_get_u64_le()?);
        }
        if meta.system.is_empty() {
            // A backup, which replaces a newer state at this position of the log.
            restored.at = meta.log_id.index;
        }
        *self.lock() = restored;
        Ok(())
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
        }
        Ok(())
    }
}
