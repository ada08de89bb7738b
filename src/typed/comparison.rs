//! Lets the node compare a typed state with those of other servers.

use std::any::type_name;
use std::fmt;
use std::io::Write;
use std::sync::Arc;

use async_trait::async_trait;
use futures::lock::Mutex;

use super::capture::Captures;
use super::{Shared, State, fingerprint};
use crate::common::id::LogId;
use crate::runtime::Runtime;
use crate::state::blocking::{Captured, WriteSnapshot};
use crate::state::machine::{BoxError, Fingerprinter, Snapshot};
use crate::state::offload::Capturer;
use crate::state::threads::Threads;

pub(super) struct TypedFingerprinter<S> {
    pub(super) state: Shared<S>,
    pub(super) captures: Arc<Captures<S>>,
    pub(super) capturer: Arc<Mutex<Capturer>>,
    pub(super) runtime: Option<Arc<dyn Runtime>>,
    pub(super) threads: Threads,
}

#[async_trait]
impl<S: State> Fingerprinter for TypedFingerprinter<S> {
    /// Hashes the state while commands wait, which is quicker than encoding it. But if a snapshot
    /// only waits for a clone, so does this.
    async fn capture(&self, _: LogId) -> Result<Box<dyn Snapshot>, BoxError> {
        let shared = self.state.clone();
        let captures = Arc::clone(&self.captures);
        let capture = move || -> WriteSnapshot {
            if !captures.prefers_clone() {
                let hash = shared.read(fingerprint::of);
                return Box::new(move |to: &mut dyn Write| Ok(to.write_all(&hash?.to_le_bytes())?));
            }

            let clone = shared.read(S::clone);
            Box::new(move |to: &mut dyn Write| {
                let hash = fingerprint::of(&clone)?;
                captures.verify_written_clone()?;
                Ok(to.write_all(&hash.to_le_bytes())?)
            })
        };

        let threads = self.threads.clone();
        let write = self.capturer.lock().await.run(threads.clone(), Box::new(capture)).await?;
        Ok(Box::new(Captured { write, size: None, runtime: self.runtime.clone(), threads }))
    }
}

impl<S> fmt::Debug for TypedFingerprinter<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TypedFingerprinter<{}>", type_name::<S>())
    }
}
