//! Operations on the store of the witness, each with a time limit.

use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::future::{Either, select};

use crate::common::error_chain::Chain;
use crate::common::id::ClusterId;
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
    Damaged,
    IgnoresConditions,
    Missing,
    Unreachable(String),
}

impl Store {
    /// Checks that the store obeys conditions, because some proxies drop them.
    ///
    /// The contents are random. With a copy of a record, such a store would bring an old one back.
    pub(super) async fn test(&self, cluster: ClusterId) -> Result<(), Problem> {
        let name = ObjectId::test_name(cluster);
        let content = || Bytes::from(format!("{:032x}", self.runtime.random()));
        // The other server may test at the same time.
        for _ in 0..MAX_ATTEMPTS {
            let tag = self.limited(self.witness.read(&name)).await?.map(|(_, tag)| tag);
            let replace = |tag| self.limited(self.witness.replace(&name, tag, content()));
            if replace(tag.as_deref()).await? && tag.is_some() {
                let is_ignored = replace(tag.as_deref()).await? || replace(None).await?;
                return if is_ignored { Err(Problem::IgnoresConditions) } else { Ok(()) };
            }
        }
        Err(Problem::Unreachable("the store rejects all replacements".to_owned()))
    }

    /// Creates the object of a new witness, which no membership contains yet.
    pub(super) async fn create(&self, id: ObjectId, attempt: u64) -> Result<(), Problem> {
        self.test(id.cluster).await?;
        let record = Record { number: 1, attempt, ..Record::default() };
        // An earlier attempt may have succeeded. The other server checks the content.
        self.replace(id, None, &record).await.map(drop)
    }

    pub(super) async fn execute(&self, id: ObjectId, work: Operation) -> Result<Outcome, Problem> {
        Ok(match work {
            Operation::Read => {
                let (record, _, tag) = self.read(id).await?;
                Outcome::Read(record, tag)
            }
            Operation::Replace { tag, record } => {
                let is_replaced = self.replace(id, Some(&tag), &record).await?;
                if is_replaced { Outcome::Replaced } else { Outcome::Unknown }
            }
        })
    }

    /// Returns the record, the time at which it was written, and its tag.
    pub(crate) async fn read(&self, id: ObjectId) -> Result<(Record, u64, String), Problem> {
        let found = self.limited(self.witness.read(&id.name())).await?;
        let (content, tag) = found.ok_or(Problem::Missing)?;
        let (record, written_at) = id.decode(&content).ok_or(Problem::Damaged)?;
        Ok((record, written_at, tag))
    }

    pub(crate) async fn replace(
        &self,
        id: ObjectId,
        tag: Option<&str>,
        record: &Record,
    ) -> Result<bool, Problem> {
        let now = self.runtime.wall_clock().duration_since(SystemTime::UNIX_EPOCH);
        let content = id.encode(record, now.unwrap_or_default().as_secs());
        self.limited(self.witness.replace(&id.name(), tag, content)).await
    }

    async fn limited<T>(&self, operation: BoxFuture<'_, io::Result<T>>) -> Result<T, Problem> {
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
            Self::Damaged => "its object is damaged, or belongs to another cluster",
            Self::IgnoresConditions => "the store has ignored the condition of a replacement",
            Self::Missing => "its object is missing",
            Self::Unreachable(reason) => reason,
        }
    }

    pub(super) fn is_lost(&self) -> bool {
        !matches!(self, Self::Unreachable(_))
    }
}

const MAX_ATTEMPTS: usize = 10;
