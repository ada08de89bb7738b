//! Takes the witness away from the old cluster before a recovery.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::{RecoveryError, StoppedServer, removals};
use crate::core::witness::{ObjectId, Record};
use crate::driver::WitnessStore;
use crate::runtime::Runtime;
use crate::witness::Witness;

impl StoppedServer {
    /// Returns whether [`recover`](Self::recover) needs [`retire_witness`](Self::retire_witness)
    /// first. The other server and the witness are a majority of the old cluster, so they could
    /// continue beside the new one.
    #[must_use]
    pub fn needs_witness(&self) -> bool {
        self.witness.is_some()
    }

    /// Writes a record that no server replaces. The other server then gets no vote, and stops with
    /// [`StopReason::Recovered`](crate::StopReason::Recovered) when it reads the record. One that
    /// works alone reads it only at its next regular check, so stop it first.
    ///
    /// Returns the time since which the other server has worked alone, if it has. Its commands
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
        let Some(id) = self.witness else { return Ok(None) };
        // A final record without a recovery would only stop the servers that are left.
        let recovery = removals(self.membership.clone(), self.id(), self.recovered.last.index, 1);
        recovery.map_err(|_| RecoveryError::NotMember { id: self.id() })?;
        let id = ObjectId { cluster: self.cluster(), witness: id };
        let store = WitnessStore { witness, runtime, timeout: TIMEOUT };
        let failed = |reason: &str| RecoveryError::Witness { reason: reason.to_owned() };
        let mut alone_since = None;
        for _ in 0..MAX_ATTEMPTS {
            let (old, seconds, tag) = store.read(id).await.map_err(|one| failed(one.reason()))?;
            if !old.is_final() {
                let is_other = old.is_open && old.server != self.id().raft_id();
                let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(seconds));
                alone_since = time.filter(|_| is_other);
            }
            let (number, attempt) = (old.number + 1, store.runtime.random());
            let record = Record { number, attempt, server: 0, is_open: true, ..old };
            if store.replace(id, Some(&tag), &record).await.map_err(|one| failed(one.reason()))? {
                self.witness = None;
                return Ok(alone_since);
            }
        }
        Err(failed("the store rejects all replacements"))
    }

    /// Permits a recovery although the witness cannot be [retired](Self::retire_witness). If the
    /// other server ever starts with its old data, there may be two clusters.
    pub fn skip_witness(&mut self) {
        self.witness = None;
    }
}

const MAX_ATTEMPTS: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(15);
