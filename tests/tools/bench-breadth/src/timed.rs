//! Rows with the duration of a single operation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Chain, Node};

use crate::failures::Failures;
use crate::store::{self, Store};
use crate::{NAME_WIDTH, cpu, runtime};

/// Times an operation, and prints its row. An error names the row.
pub(crate) async fn once<T>(
    name: &str,
    operation: impl Future<Output = Result<T, impl Into<BoxError>>>,
) -> Result<T, BoxError> {
    let (value, row) = measure(name, operation).await?;
    println!("{}", row.trim_end());
    Ok(value)
}

/// Like [`once`], but also reports the slowest write of a client that uses `node` meanwhile.
pub(crate) async fn beside_writes<T>(
    name: &str,
    node: &Node<Store>,
    operation: impl Future<Output = Result<T, impl Into<BoxError>>>,
) -> Result<T, BoxError> {
    let is_done = Arc::new(AtomicBool::new(false));
    let client = runtime::spawn(write_until(node.clone(), Arc::clone(&is_done)));
    let (value, row) = measure(name, operation).await?;

    // The cleanup after an operation can delay writes, too.
    runtime::sleep(Duration::from_millis(50)).await;
    is_done.store(true, Ordering::Relaxed);
    let (slowest, failures) = client.await;

    println!("{row} slowest_write={} failed={}", slowest.as_millis(), failures.count());
    failures.print("writes");
    Ok(value)
}

/// Prints a row with the size of a snapshot.
pub(crate) fn print_snapshot_size(name: &str, snapshot: &SnapshotMeta) {
    println!("{name:NAME_WIDTH$} bytes={}", snapshot.size_bytes);
}

/// Returns the result of an operation, and the text of its row.
async fn measure<T>(
    name: &str,
    operation: impl Future<Output = Result<T, impl Into<BoxError>>>,
) -> Result<(T, String), BoxError> {
    let began = runtime::now();
    let cpu_before = cpu::seconds();
    let result = operation.await;
    let ms = began.elapsed().as_secs_f64() * 1e3;
    let cpu_ms = (cpu::seconds() - cpu_before) * 1e3;

    let value = result.map_err(|error| format!("{name}: {}", Chain(&*error.into())))?;
    Ok((value, format!("{name:NAME_WIDTH$} ms={ms:<10.1} cpu_ms={cpu_ms:<8.0}")))
}

/// Writes with short pauses. Returns the highest latency, and the failed writes.
async fn write_until(node: Node<Store>, is_done: Arc<AtomicBool>) -> (Duration, Failures) {
    let mut slowest = Duration::ZERO;
    let mut failures = Failures::default();
    while !is_done.load(Ordering::Relaxed) {
        let began = runtime::now();
        failures.record(node.propose(&store::small_write(0)).await);
        slowest = slowest.max(began.elapsed());

        runtime::sleep(Duration::from_millis(10)).await;
    }
    (slowest, failures)
}
