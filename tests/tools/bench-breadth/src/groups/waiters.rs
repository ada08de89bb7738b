//! The group `waiters`: the cost of a write while other tasks watch the state.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use kontiki::{BoxError, Node};

use crate::closed_loop::ClosedLoop;
use crate::cluster::StoreCluster;
use crate::failures::Failures;
use crate::runtime;
use crate::store::{self, Store};

pub(super) async fn run() -> Result<(), BoxError> {
    for count in [0, 100, 10_000] {
        write_beside("idle wait_until", count, wait_for_missing_key).await?;
        write_beside("subscribers", count, |node, _, failures| subscribe(node, failures)).await?;
    }
    Ok(())
}

type SharedFailures = Arc<Mutex<Failures>>;

/// Measures one client while `count` tasks run `watch` at the leader.
async fn write_beside<F: Future<Output = ()> + Send + 'static>(
    watchers: &str,
    count: u64,
    watch: impl Fn(Node<Store>, u64, SharedFailures) -> F,
) -> Result<(), BoxError> {
    let cluster = StoreCluster::start().await?;
    let leader = cluster.leader()?;

    let failures = SharedFailures::default();
    let spawn = |number| runtime::spawn(watch(leader.clone(), number, Arc::clone(&failures)));
    let tasks: Vec<_> = (0..count).map(spawn).collect();
    // The start of the tasks must not be part of the measurement.
    runtime::sleep(Duration::from_millis(500)).await;

    let row = ClosedLoop::new(format!("write beside {count} {watchers}, 1 client"), 1);
    row.propose(leader, store::small_write).await;
    failures.lock().expect(NOT_POISONED).print("calls of the waiting tasks");

    drop(tasks);
    cluster.stop().await
}

/// Waits for a key that no client writes.
async fn wait_for_missing_key(node: Node<Store>, number: u64, failures: SharedFailures) {
    let key = store::key(number + 1_000);
    let has_key = |store: &Store| store.text.contains_key(&key).then_some(());
    let result = node.wait_until(Duration::from_secs(60), has_key).await;
    failures.lock().expect(NOT_POISONED).record(result);
}

/// Receives the event of each write.
async fn subscribe(node: Node<Store>, failures: SharedFailures) {
    let mut events = node.subscribe(node.status().applied);
    while let Some(event) = events.next().await {
        // Only errors take the lock, which would otherwise slow down the subscribers.
        if event.is_err() {
            failures.lock().expect(NOT_POISONED).record(event);
        }
    }
}

const NOT_POISONED: &str = "no task panics while it counts a failure";
