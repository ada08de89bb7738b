//! Operations on the store of the witness, each with a time limit.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::{Either, select};

use super::numbers::FIRST;
use crate::common::error_chain::Chain;
use crate::common::id::{ClusterId, LogId, RaftId};
use crate::core::witness::{ObjectId, Operation, Outcome, Record};
use crate::driver::jobs::caught;
use crate::runtime::{BoxFuture, Runtime};
use crate::witness::Witness;

#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) witness: Arc<dyn Witness>,
    pub(crate) runtime: Arc<dyn Runtime>,
    pub(crate) timeout: Duration,
}

/// The reason why the witness cannot be used.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum Problem {
    Corrupt,
    IgnoresConditions,
    Missing,
    Outdated,
    /// The record is final, and this server was no voter any more when it was written.
    Retired,
    Unreachable(String),
}

impl Store {
    /// Checks that compare-and-swap works in the witness's store: a write with an outdated tag
    /// (ETag) must fail. Some proxies strip the condition, and both servers could then win a vote.
    ///
    /// The test writes random bytes to a separate object. If it wrote a copy of a record, a store
    /// that ignores conditions could overwrite a newer record with it.
    pub(super) async fn test(&self, cluster: ClusterId) -> Result<(), Problem> {
        let name = ObjectId::test_name(cluster);

        for _ in 0..MAX_ATTEMPTS {
            // Replace the object, which makes its old tag outdated. This can fail, because the
            // other server may test at the same time. A missing object has no tag, and is created
            // for the next attempt.
            let old_tag = self.with_timeout(self.witness.read(&name)).await?.map(|(_, tag)| tag);
            let is_replaced = self.write_random(&name, old_tag.as_deref()).await?;
            if !is_replaced || old_tag.is_none() {
                continue;
            }

            // The store must now reject the outdated tag, and also a write that expects no object.
            for wrong_tag in [old_tag.as_deref(), None] {
                let is_accepted = self.write_random_with_retries(&name, wrong_tag).await?;
                if is_accepted {
                    return Err(Problem::IgnoresConditions);
                }
            }
            return Ok(());
        }

        Err(Problem::Unreachable("the store rejects all replacements".to_owned()))
    }

    /// Creates the object of a new witness, which no membership contains yet.
    pub(super) async fn create(&self, id: ObjectId, nonce: u64) -> Result<(), Problem> {
        self.test(id.cluster).await?;

        let record = Record { number: FIRST, nonce, ..Record::default() };
        // The result is ignored, because a store that retries may return `false` after a success.
        // The witness is only added after the other server has found this nonce.
        self.replace(id, None, &record).await?;
        Ok(())
    }

    /// Executes an operation of the proxy. `highest` is the highest record number that this server
    /// has seen in this object.
    pub(super) async fn execute(
        &self,
        id: ObjectId,
        operation: Operation,
        highest: u64,
    ) -> Result<Outcome, Problem> {
        match operation {
            Operation::Read => {
                let (record, _, tag) = self.read(id).await?;
                if record.number < highest && !record.is_final() {
                    return self.invalidate(id, &tag).await;
                }
                Ok(Outcome::Read(record, tag))
            }
            Operation::Replace { tag, record } => {
                let is_replaced = self.replace(id, Some(&tag), &record).await?;
                Ok(if is_replaced { Outcome::Replaced } else { Outcome::Unknown })
            }
        }
    }

    /// Writes the final record of a removed witness. Returns `true` if no retry is needed.
    /// `voters` are the Raft ids of the servers that continue without it.
    pub(super) async fn retire(&self, id: ObjectId, voters: Vec<RaftId>) -> Result<bool, Problem> {
        let (old, _, tag) = match self.read(id).await {
            // The network share may only be unmounted. The real object would grant votes again
            // after the mount, so the caller must retry.
            Err(Problem::Missing | Problem::Outdated) => return Ok(false),
            Err(problem) if problem.needs_new_object() => return Ok(true),
            read => read?,
        };
        if old.is_final() {
            return Ok(true);
        }

        // A record that is solo for no server is final.
        let record = Record {
            number: old.number + 1,
            nonce: LISTS_VOTERS,
            server: None,
            is_solo: true,
            end: pack_voters(&voters),
            ..old
        };
        self.replace(id, Some(&tag), &record).await
    }

    /// Returns the record, the time at which it was written, and its tag.
    pub(crate) async fn read(&self, id: ObjectId) -> Result<(Record, u64, String), Problem> {
        let object = self.with_timeout(self.witness.read(&id.name())).await?;
        let (content, tag) = object.ok_or(Problem::Missing)?;
        if content.starts_with(INVALID) {
            return Err(Problem::Outdated);
        }

        let (record, written_at) = id.decode(&content).ok_or(Problem::Corrupt)?;
        Ok((record, written_at, tag))
    }

    /// Writes a record with compare-and-swap. Returns whether the store reports a success.
    pub(crate) async fn replace(
        &self,
        id: ObjectId,
        tag: Option<&str>,
        record: &Record,
    ) -> Result<bool, Problem> {
        let now = self.runtime.wall_clock().duration_since(SystemTime::UNIX_EPOCH);
        let content = id.encode(record, now.unwrap_or_default().as_secs());
        self.with_timeout(self.witness.replace(&id.name(), tag, content)).await
    }

    /// Handles a record with a lower number than this server has seen before, by overwriting it
    /// with an invalid content.
    ///
    /// If the store has only returned a stale read, the tag is outdated, and the write fails
    /// harmlessly. Otherwise, the object is an old copy. The other server may not know the newer
    /// number, and could get its vote while this server commits alone. A valid record must not
    /// replace the copy either, because the original may still exist elsewhere. An invalid object
    /// grants no vote in any release, which is always safe.
    async fn invalidate(&self, id: ObjectId, tag: &str) -> Result<Outcome, Problem> {
        let content = [INVALID, &self.runtime.random().to_le_bytes()].concat().into();
        match self.with_timeout(self.witness.replace(&id.name(), Some(tag), content)).await {
            Ok(false) => Ok(Outcome::Unknown),
            Ok(true) | Err(_) => Err(Problem::Outdated),
        }
    }

    /// Retries a conditional write of [`test`](Self::test) after an error.
    ///
    /// That write directly follows another one. Some stores, such as Cloudflare R2, permit only one
    /// write per second to an object, so the test would always fail. The write has an outdated tag,
    /// so a retry changes nothing in a correct store.
    async fn write_random_with_retries(
        &self,
        name: &str,
        tag: Option<&str>,
    ) -> Result<bool, Problem> {
        for _ in 0..MAX_RETRIES {
            if let Ok(is_replaced) = self.write_random(name, tag).await {
                return Ok(is_replaced);
            }

            // The pause is random, so that two servers that test at the same time do not collide
            // again.
            let pause = Duration::from_millis(1_000 + self.runtime.random() % 1_000);
            self.runtime.timer(self.runtime.now() + pause).await;
        }
        self.write_random(name, tag).await
    }

    /// Writes random bytes to the test object if it has this tag. Returns whether the store has
    /// accepted the write.
    async fn write_random(&self, name: &str, tag: Option<&str>) -> Result<bool, Problem> {
        let content = Bytes::from(format!("{:032x}", self.runtime.random()));
        self.with_timeout(self.witness.replace(name, tag, content)).await
    }

    /// Awaits a call to the store. An error, a panic and a timeout all count as unreachable.
    async fn with_timeout<T>(&self, operation: BoxFuture<'_, io::Result<T>>) -> Result<T, Problem> {
        let timeout = self.runtime.timer(self.runtime.now() + self.timeout);
        let reason = match select(Box::pin(caught(operation)), timeout).await {
            Either::Left((Ok(Ok(result)), _)) => return Ok(result),
            Either::Left((Ok(Err(error)), _)) => Chain(&error).to_string(),
            Either::Left((Err(panic), _)) => format!("the store has panicked: {panic}"),
            Either::Right(_) => format!("no response within {:?}", self.timeout),
        };
        Err(Problem::Unreachable(reason))
    }
}

impl Problem {
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Corrupt => "its object is corrupt, or belongs to another cluster",
            Self::IgnoresConditions => "the store has ignored the condition of a replacement",
            Self::Missing => "its object is missing",
            Self::Outdated => "its object is an old copy; check that the right store is mounted",
            Self::Retired => {
                "the cluster has removed it, and continues with other voters; \
                 reconnect this server, so that it learns whether it is still a member"
            }
            Self::Unreachable(reason) => reason,
        }
    }

    pub(crate) fn needs_new_object(&self) -> bool {
        !matches!(self, Self::Unreachable(_))
    }
}

/// Returns whether a record is the final one of a removed witness, and does not list this server as
/// a remaining voter. The final record of a disaster recovery has no list.
pub(super) fn is_retired_without(record: &Record, raft_id: RaftId) -> bool {
    let lists_voters = record.is_final() && record.nonce == LISTS_VOTERS;
    lists_voters && !unpack_voters(record.end).contains(&(raft_id.0 & SHORT_ID))
}

/// Packs the lower 32 bits of up to four ids into the `end` of a final record.
fn pack_voters(voters: &[RaftId]) -> LogId {
    let short_id = |position: usize| voters.get(position).map_or(0, |id| id.0 & SHORT_ID);
    LogId { term: short_id(0) | (short_id(1) << 32), index: short_id(2) | (short_id(3) << 32) }
}

/// Returns the short ids that [`pack_voters`] has packed. Unused places are 0.
fn unpack_voters(LogId { term, index }: LogId) -> [u64; 4] {
    [term, term >> 32, index, index >> 32].map(|bits| bits & SHORT_ID)
}

/// The nonce of a final record whose `end` lists up to four voters. Earlier releases reject a
/// record with further fields, but ignore these two in a final one.
const LISTS_VOTERS: u64 = 0;
/// The bits of each id in that list.
const SHORT_ID: u64 = 0xffff_ffff;
/// The beginning of the content that replaces an old copy of a record.
const INVALID: &[u8] = b"KTKSTALE";
const MAX_ATTEMPTS: usize = 10;
const MAX_RETRIES: usize = 2;
