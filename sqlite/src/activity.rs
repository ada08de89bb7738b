//! Tells the node why commands wait, so that it does not take long work for a hang. A supervisor
//! would otherwise restart the process, and the work would begin again.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use kontiki::Peers;
use kontiki::runtime::Runtime;

use crate::lock::lock;

/// The long work of a state machine. Clones refer to the same work.
#[derive(Clone, Default)]
pub(crate) struct Activity(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    peers: Option<Peers>,
    /// The descriptions of the work. A later item is part of the earlier ones, as the retry of a
    /// migration is part of a wait for disk space.
    work: Vec<String>,
}

/// Work that lasts until this value is dropped.
pub(crate) struct LongWork {
    activity: Activity,
    name: String,
    /// The end of the last log line, which may name the result.
    pub(crate) ending: &'static str,
    runtime: Arc<dyn Runtime>,
    began_at: Instant,
}

impl Activity {
    /// Sets the node. It applies commands before it has started, so work may be running already.
    pub(crate) fn connect(&self, peers: Option<Peers>) {
        self.change(|state| state.peers = peers);
    }

    /// Logs the start of the work with this `name`, and shows its `description` in the status.
    pub(crate) fn begin(
        &self,
        runtime: Arc<dyn Runtime>,
        name: String,
        description: String,
    ) -> LongWork {
        tracing::info!("{name} has started");
        self.change(|state| state.work.push(description));
        let began_at = runtime.now();
        LongWork { activity: self.clone(), name, ending: "has ended", began_at, runtime }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.0);
        change(&mut state);
        if let Some(peers) = &state.peers {
            peers.set_busy_with(state.work.last().cloned());
        }
    }
}

impl Drop for LongWork {
    fn drop(&mut self) {
        let duration = self.runtime.now().saturating_duration_since(self.began_at);
        tracing::info!(?duration, "{} {}", self.name, self.ending);
        self.activity.change(|state| drop(state.work.pop()));
    }
}
