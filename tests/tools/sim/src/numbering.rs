//! Hides the simulator's bookkeeping from a user's companion and decoder.
//!
//! The checker identifies a command by a number, which the client puts before it. A companion may
//! also propose commands, which have no number, so a marker tells both kinds apart.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::AsyncReadExt as _;
use kontiki::runtime::ByteReader;
use kontiki::{BoxResult, Command, Companion, Decoder, Peers, Starting};

use crate::application::check_readable;

/// A user's companion. The number of a command stays outside of its envelope.
#[derive(Debug)]
pub(crate) struct UserCompanion(pub(crate) Arc<dyn Companion>);

#[deny(clippy::missing_trait_methods, reason = "a default would hide the user's method")]
impl Companion for UserCompanion {
    fn start(&self, peers: Peers) {
        self.0.start(peers);
    }

    fn wrap(&self, command: &[u8]) -> BoxResult<Bytes> {
        match split_number(command) {
            Some((number, command)) => Ok(add_number(number, &self.0.wrap(command)?)),
            None => self.0.wrap(command),
        }
    }

    fn restrict(&self, envelope: &mut [u8]) {
        let user_bytes = split_number(envelope).map_or(envelope.len(), |(_, rest)| rest.len());
        let head_bytes = envelope.len() - user_bytes;
        self.0.restrict(&mut envelope[head_bytes..]);
    }

    fn respond(&self, query: &[u8]) -> Option<Bytes> {
        self.0.respond(query)
    }

    fn has_imported_state(&self) -> bool {
        self.0.has_imported_state()
    }

    fn check(&self, start: &Starting) -> BoxResult<()> {
        self.0.check(start)
    }
}

/// A user's decoder. It receives the same bytes as the user's state machine.
#[derive(Debug)]
pub(crate) struct UserDecoder {
    pub(crate) inner: Arc<dyn Decoder>,
    /// The size of what a snapshot contains before the user's state.
    pub(crate) head_bytes: usize,
}

#[async_trait]
#[deny(clippy::missing_trait_methods, reason = "a default would hide the user's method")]
impl Decoder for UserDecoder {
    fn check_command(&self, command: &[u8]) -> BoxResult<()> {
        match split_number(command) {
            Some((_, command)) => self.inner.check_command(command),
            None => self.inner.check_command(command),
        }
    }

    async fn check_snapshot(&self, mut snapshot: ByteReader) -> BoxResult<()> {
        let mut head = vec![0; self.head_bytes];
        snapshot.read_exact(&mut head).await?;
        check_readable(&head)?;
        self.inner.check_snapshot(snapshot).await
    }
}

/// Puts the marker and a number before a user's command or envelope.
pub(crate) fn add_number(number: u64, command: &[u8]) -> Bytes {
    [MARKER, &number.to_le_bytes(), command].concat().into()
}

/// Removes the number from a user's command or envelope, and returns it.
///
/// A command that a companion has proposed is identified by its log index instead. The numbers of
/// clients are higher than all log indexes of a run.
pub(crate) fn take_number(command: &mut Command) -> u64 {
    let Some((number, rest)) = split_number(&command.data) else { return command.log_id.index };
    command.data = command.data.slice_ref(rest);
    number
}

fn split_number(command: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = command.strip_prefix(MARKER)?.split_first_chunk()?;
    Some((u64::from_le_bytes(*number), rest))
}

const MARKER: &[u8] = b"\xfenumber\xfe";
