//! Decodes the commands and states of one type, and notices stored data that it would drop.

use std::any::type_name;
use std::io::{self, BufReader, Read};
use std::marker::PhantomData;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::compatible::LastSnapshot;
use super::format::{self, Depth, Format, Stored};
use super::{Input, State, ignored};
use crate::common::error_chain::Chain;
use crate::membership::Membership;
use crate::state::machine::BoxError;

/// A value that any release may have stored.
pub(super) struct Loaded<T> {
    pub(super) value: T,
    /// Names the stored fields that the value lacks, and the remedy.
    pub(super) loss: Option<String>,
}

pub(super) struct Reader<S> {
    /// Whether `S` overrides [`State::encode`]. Its values then record no writer, so their fields
    /// are not checked.
    pub(super) has_own_format: bool,
    /// The highest application version that a member has announced.
    newest_member: AtomicU32,
    /// Whether a stream has failed the check of a snapshot.
    has_stream_failed: AtomicBool,
    state: PhantomData<fn() -> S>,
}

impl<S: State> Reader<S> {
    pub(super) fn new() -> Self {
        Self {
            has_own_format: format::has_own_format::<S>(),
            newest_member: AtomicU32::new(0),
            has_stream_failed: AtomicBool::new(false),
            state: PhantomData,
        }
    }

    /// Records the members at the position of the next values.
    pub(super) fn set_members(&self, membership: &Membership) {
        let announced = membership.all_members().map(|member| member.version.application);
        self.newest_member.store(announced.max().unwrap_or_default(), Ordering::Relaxed);
    }

    /// Decodes a command from the log.
    pub(super) fn load_command(&self, bytes: &[u8]) -> Result<Loaded<S::Command>, BoxError> {
        let loaded = if S::OMITS_DEFAULT_FORMATS || self.has_own_format {
            S::decode(Input::Bytes(bytes)).map(|value| Loaded { value, loss: None })
        } else {
            self.parse(bytes, Depth::Command).and_then(load::<S, _>)
        };
        loaded.map_err(|error| undecodable::<S::Command>("it", &error, CHANGED_TYPE))
    }

    /// Decodes the state of a snapshot or a backup.
    pub(super) fn load_state(
        &self,
        from: &mut dyn Read,
    ) -> Result<(Loaded<S>, LastSnapshot), BoxError> {
        let undecodable = |error| undecodable::<S>("the state", &error, CHANGED_TYPE);
        let (mut loaded, snapshot) = if S::OMITS_DEFAULT_FORMATS || self.has_own_format {
            load_own_format::<S>(from).map_err(undecodable)?
        } else {
            // The search for ignored fields and for the path of an error needs the bytes again.
            let mut bytes = Vec::new();
            from.read_to_end(&mut bytes)?;
            let stored = self.parse(&bytes, Depth::State).map_err(undecodable)?;
            let snapshot = LastSnapshot { format: stored.format, bytes: bytes.len() };
            (load::<S, S>(stored).map_err(undecodable)?, snapshot)
        };

        loaded.value.restored();
        Ok((loaded, snapshot))
    }

    /// Returns an error if this program cannot decode a state that it has just encoded.
    pub(super) fn check_state(&self, from: &mut dyn Read) -> Result<(), BoxError> {
        let decoded = if S::OMITS_DEFAULT_FORMATS || self.has_own_format {
            S::decode(Input::Stream(BufReader::new(from)))
        } else {
            self.decode_with_little_memory(from)
        };

        let mut state: S = decoded.map_err(|error| undecodable::<S>("the state", &error, ""))?;
        state.restored();
        Ok(())
    }

    fn parse<'a>(&self, bytes: &'a [u8], depth: Depth) -> Result<Stored<'a>, BoxError> {
        let mut stored = Stored::parse(bytes, depth)?;
        // MessagePack has no place for its writer, who may be any of the members.
        if stored.format == Format::MessagePack {
            stored.writer = Some(self.newest_member.load(Ordering::Relaxed));
        }
        Ok(stored)
    }

    /// Decodes a large state as a stream, because the live state needs its memory, too. After a
    /// failure, the next attempts keep the bytes, so that their errors name the field.
    fn decode_with_little_memory(&self, from: &mut dyn Read) -> Result<S, BoxError> {
        let mut bytes = Vec::new();
        let len = from.take(MAX_BUFFERED_BYTES).read_to_end(&mut bytes)?;

        let is_large = len as u64 == MAX_BUFFERED_BYTES;
        if is_large && format::is_cbor(&bytes) && !self.has_stream_failed.load(Ordering::Relaxed) {
            let decoded = format::decode_cbor_stream(&mut io::Cursor::new(bytes).chain(from));
            if decoded.as_ref().is_err_and(|error| !is_interruption(error)) {
                self.has_stream_failed.store(true, Ordering::Relaxed);
            }
            return decoded;
        }

        from.read_to_end(&mut bytes)?;
        Ok(Stored::parse(&bytes, Depth::State)?.decode()?.value)
    }
}

/// Returns an error if this program cannot decode a command that it has just encoded.
pub(super) fn check_command<S: State>(bytes: &[u8]) -> Result<(), BoxError> {
    match S::decode::<S::Command>(Input::Bytes(bytes)) {
        Ok(_) => Ok(()),
        Err(error) => Err(undecodable::<S::Command>("it", &error, "")),
    }
}

/// Decodes a stored value of `S`, and looks for fields that `T` ignores.
fn load<S: State, T>(stored: Stored<'_>) -> Result<Loaded<T>, BoxError>
where
    T: Serialize + DeserializeOwned,
{
    let decoded = stored.decode::<T>()?;

    // A newer release keeps its new fields at their defaults until all servers know them. Ignoring
    // them is how old servers work during its rollout, and after its rollback.
    let is_from_newer_release = stored.writer.is_some_and(|writer| writer > S::VERSION);
    if is_from_newer_release || !decoded.may_lack_fields {
        return Ok(Loaded { value: decoded.value, loss: None });
    }

    let fields = ignored::find(stored, &decoded.value, S::DROPPED_FIELDS);
    let loss = (!fields.is_empty()).then(|| describe_loss(type_name::<T>(), &fields));
    Ok(Loaded { value: decoded.value, loss })
}

fn load_own_format<S: State>(from: &mut dyn Read) -> Result<(Loaded<S>, LastSnapshot), BoxError> {
    let mut counted = from.take(u64::MAX);
    let value = S::decode(Input::Stream(BufReader::new(&mut counted as &mut dyn Read)))?;

    let bytes = usize::try_from(u64::MAX - counted.limit()).unwrap_or(usize::MAX);
    Ok((Loaded { value, loss: None }, LastSnapshot { format: Format::Cbor, bytes }))
}

/// Returns whether a stream has ended early, which says nothing about the state.
fn is_interruption(error: &BoxError) -> bool {
    error.is::<io::Error>()
}

fn describe_loss(type_name: &str, fields: &[String]) -> String {
    let noun = if fields.len() == 1 { "field" } else { "fields" };
    let fields = fields.join("`, `");
    format!(
        "{type_name} would ignore the stored {noun} `{fields}`; start the release that has written \
         the data, keep the old name with `#[serde(rename)]`, or list it in \
         `State::DROPPED_FIELDS` to drop the data on purpose"
    )
}

/// Returns the error for a value that cannot be decoded as `T`.
fn undecodable<T>(what: &str, error: &BoxError, advice: &str) -> BoxError {
    let name = type_name::<T>();
    format!("{what} cannot be decoded as {name}: {}{advice}", Chain(&**error)).into()
}

const CHANGED_TYPE: &str = "; if this type has changed since the value was stored, add \
    `#[serde(default)]` to new fields, and keep the old names, variants and types";
/// The size of a snapshot up to which its check keeps all bytes in memory.
const MAX_BUFFERED_BYTES: u64 = 16 << 20;
