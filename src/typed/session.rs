//! The session of a client with typed commands.

use super::node::decode;
use super::{Node, State};
use crate::handle::Session;
use crate::results::operations::ProposeError;
use crate::state::sessions::CommandId;

impl<S: State> Node<S> {
    /// Begins a session in which a client applies each command once.
    ///
    /// # Errors
    ///
    /// See [`ProposeError`]. A retry is always safe.
    pub async fn session(&self) -> Result<Session<Self>, ProposeError> {
        let handle = self.clone();
        let sequence = self.raft().session().await?.sequence;
        Ok(Session { handle, sequence })
    }

    /// Continues a session; see [`Raft::resume_session`](crate::Raft::resume_session).
    #[must_use]
    pub fn resume_session(&self, next: CommandId) -> Session<Self> {
        Session { handle: self.clone(), sequence: self.raft().resume_session(next).sequence }
    }
}

impl<S: State> Session<Node<S>> {
    /// Applies a command once, and returns its response.
    ///
    /// # Errors
    ///
    /// See [`Session`] and [`ProposeError`].
    pub async fn propose(&mut self, command: &S::Command) -> Result<S::Response, ProposeError> {
        let command = self.handle.encode(command).await?;
        let applied = self.sequence.propose(self.handle.raft(), command).await?;
        Ok(decode::<S>(applied)?.response)
    }
}
