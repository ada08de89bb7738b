//! Tells what a recovery loses, and takes the witness away from the old cluster.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{RecoveryError, StoppedServer, removals};
use crate::core::witness::{ObjectId, Record};
use crate::driver::WitnessStore;
use crate::runtime::Runtime;
use crate::witness::Witness;

/// What the witness knows about commands that a recovery would lose; see
/// [`StoppedServer::check_witness`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum RecoveryLoss {
    /// The other server has committed commands without this one (degraded mode).
    Alone {
        /// The time of the record that permits this, by the clock of the other server. A restart
        /// renews the record, so the first lost command may be older.
        since: SystemTime,
    },
    /// The log of this server ends before an entry that was committed, for example because its disk
    /// was restored from an image.
    Behind,
    /// The witness knows of no command that this server lacks.
    Nothing,
    /// There is no witness, or it was retired before. A final record does not tell what is lost.
    Unknown,
}

impl StoppedServer {
    /// Returns whether [`recover`](Self::recover) needs [`retire_witness`](Self::retire_witness)
    /// first. The other server and the witness are a quorum of the old cluster, so they could
    /// continue beside the new one.
    #[must_use]
    pub fn needs_witness(&self) -> bool {
        self.witness.is_some()
    }

    /// Returns the name of the object in the store of the witness, if this server
    /// [has a witness](Self::needs_witness).
    #[must_use]
    pub fn witness_object(&self) -> Option<String> {
        self.witness.map(|witness| ObjectId { cluster: self.cluster(), witness }.name())
    }

    /// Reads the record of the witness, and returns what a recovery would lose. Changes nothing.
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::Witness`] if the record cannot be read, and
    /// [`RecoveryError::NotMember`] if this server cannot be recovered.
    pub async fn check_witness(
        &self,
        runtime: Arc<dyn Runtime>,
        witness: Arc<dyn Witness>,
    ) -> Result<RecoveryLoss, RecoveryError> {
        let Some(id) = self.object_to_retire()? else { return Ok(RecoveryLoss::Unknown) };
        match open_store(runtime, witness).read(id).await {
            Ok((record, written_at, _)) => Ok(self.loss(&record, written_at)),
            Err(problem) => Err(RecoveryError::Witness { reason: problem.reason().to_owned() }),
        }
    }

    /// Writes a record that no server replaces. The other server then gets no vote, and stops with
    /// [`StopReason::Recovered`](crate::StopReason::Recovered) when it reads the record. One that
    /// still runs accepts writes until then, so stop it first.
    ///
    /// Returns the time since which the other server has committed alone, if it has. Its commands
    /// since then are lost. The call has no effect without [a witness](Self::needs_witness).
    ///
    /// # Errors
    ///
    /// Returns [`RecoveryError::Witness`] if the record cannot be read or replaced, and
    /// [`RecoveryError::NotMember`] if this server cannot be recovered.
    pub async fn retire_witness(
        &mut self,
        runtime: Arc<dyn Runtime>,
        witness: Arc<dyn Witness>,
    ) -> Result<Option<SystemTime>, RecoveryError> {
        let Some(id) = self.object_to_retire()? else { return Ok(None) };
        let store = open_store(runtime, witness);

        let mut alone_since = None;
        let written = write_final_record(&store, id, |old, written_at| {
            match self.loss(old, written_at) {
                RecoveryLoss::Alone { since } => alone_since = Some(since),
                RecoveryLoss::Behind | RecoveryLoss::Nothing => alone_since = None,
                // An earlier attempt has succeeded although the store has rejected it.
                RecoveryLoss::Unknown => {}
            }
        });
        written.await.map_err(|reason| RecoveryError::Witness { reason })?;

        self.witness = None;
        Ok(alone_since)
    }

    /// Permits a recovery although the witness cannot be [retired](Self::retire_witness). If the
    /// other server ever starts with its old data, there may be two clusters.
    pub fn skip_witness(&mut self) {
        self.witness = None;
    }

    /// Returns the object of the witness, if there is one. Fails if this server cannot be
    /// recovered.
    fn object_to_retire(&self) -> Result<Option<ObjectId>, RecoveryError> {
        let Some(witness) = self.witness else { return Ok(None) };

        // A final record without a recovery would only stop the servers that are left.
        let recovery = removals(self.membership.clone(), self.id(), self.recovered.last.index, 1);
        recovery.map_err(|_| RecoveryError::NotMember { id: self.id() })?;
        Ok(Some(ObjectId { cluster: self.cluster(), witness }))
    }

    fn loss(&self, record: &Record, written_at: u64) -> RecoveryLoss {
        if record.is_final() {
            RecoveryLoss::Unknown
        } else if record.is_solo && record.server != Some(self.id().to_raft()) {
            let since = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(written_at));
            RecoveryLoss::Alone { since: since.unwrap_or(SystemTime::UNIX_EPOCH) }
        } else if self.recovered.last < record.end {
            RecoveryLoss::Behind
        } else {
            RecoveryLoss::Nothing
        }
    }
}

pub(super) fn open_store(runtime: Arc<dyn Runtime>, witness: Arc<dyn Witness>) -> WitnessStore {
    WitnessStore { witness, runtime, timeout: TIMEOUT }
}

/// Disables a witness (tiebreaker) for good, by replacing the record in its object with a final
/// one. Retries if the compare-and-swap fails.
///
/// Passes each record that it tries to replace to `inspect`, with the Unix time in seconds at which
/// that record was written.
pub(super) async fn write_final_record(
    store: &WitnessStore,
    id: ObjectId,
    mut inspect: impl FnMut(&Record, u64),
) -> Result<(), String> {
    for _ in 0..MAX_ATTEMPTS {
        let (old, written_at, tag) =
            store.read(id).await.map_err(|problem| problem.reason().to_owned())?;
        inspect(&old, written_at);

        // `is_solo` reserves the witness for `server`, which may commit alone. With no such server,
        // nobody gets its vote.
        let nonce = store.runtime.random();
        let record = Record { number: old.number + 1, nonce, server: None, is_solo: true, ..old };
        let is_replaced = store
            .replace(id, Some(&tag), &record)
            .await
            .map_err(|problem| problem.reason().to_owned())?;
        if is_replaced {
            return Ok(());
        }
    }

    Err("the store rejects all replacements".to_owned())
}

const MAX_ATTEMPTS: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(15);
