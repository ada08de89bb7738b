//! Rows with throughput and latency. Each client waits for a response before its next request.

use std::time::{Duration, Instant};

use kontiki::{BoxError, Node, State};

use crate::failures::Failures;
use crate::{NAME_WIDTH, cpu, runtime};

/// A row in which clients repeat one operation.
pub(crate) struct ClosedLoop {
    name: String,
    clients: u64,
    duration: Duration,
}

impl ClosedLoop {
    /// Creates a row that runs for two seconds.
    pub(crate) fn new(name: impl Into<String>, clients: u64) -> Self {
        Self { name: name.into(), clients, duration: Duration::from_secs(2) }
    }

    /// Sets the time for which the clients start operations.
    pub(crate) fn duration(mut self, duration: Duration) -> Self {
        self.duration = duration;
        self
    }

    /// Proposes the command that `command` returns for each operation number, and prints the row.
    pub(crate) async fn propose<S: State<Command: Sync>>(
        self,
        node: Node<S>,
        command: impl Fn(u64) -> S::Command + Copy + Send + 'static,
    ) {
        self.run(node, move |node, number| async move {
            let command = command(number);
            node.propose(&command).await
        })
        .await;
    }

    /// Repeats `operation`, and prints the row.
    ///
    /// Each call receives a clone of `handle` and a unique operation number. The remainder of that
    /// number, divided by the number of clients, identifies the client.
    pub(crate) async fn run<H, F, T, E>(
        self,
        handle: H,
        operation: impl Fn(H, u64) -> F + Copy + Send + 'static,
    ) where
        H: Clone + Send + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: 'static,
        E: Into<BoxError> + 'static,
    {
        let began = runtime::now();
        let cpu_before = cpu::seconds();
        let deadline = began + self.duration;

        let mut tasks = Vec::new();
        for client in 0..self.clients {
            let numbers = (client..).step_by(self.clients as usize);
            let handle = handle.clone();
            let operation = move |number| operation(handle.clone(), number);
            tasks.push(runtime::spawn(run_client(numbers, deadline, operation)));
        }

        let mut tally = Tally::default();
        for task in tasks {
            tally.merge(task.await);
        }
        tally.print(&self.name, began.elapsed(), cpu::seconds() - cpu_before);
    }
}

/// Runs one operation after another until `deadline`, and at least one.
async fn run_client<F, T, E>(
    numbers: impl Iterator<Item = u64>,
    deadline: Instant,
    operation: impl Fn(u64) -> F,
) -> Tally
where
    F: Future<Output = Result<T, E>>,
    E: Into<BoxError>,
{
    let mut tally = Tally::default();
    for number in numbers {
        let began = runtime::now();
        let result = operation(number).await;
        tally.latencies.push(began.elapsed());
        tally.failures.record(result);

        if runtime::now() >= deadline {
            break;
        }
    }
    tally
}

/// The results of one or more clients.
#[derive(Default)]
struct Tally {
    /// The latency of each operation, including the failed ones.
    latencies: Vec<Duration>,
    failures: Failures,
}

impl Tally {
    fn merge(&mut self, mut other: Self) {
        self.latencies.append(&mut other.latencies);
        self.failures.merge(other.failures);
    }

    fn print(mut self, name: &str, elapsed: Duration, cpu_seconds: f64) {
        let count = self.latencies.len() as f64;
        let rate = count / elapsed.as_secs_f64();
        let cpu_us = cpu_seconds * 1e6 / count;
        let failed = self.failures.count();

        self.latencies.sort_unstable();
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| {
            let position = ((count - 1.0) * quantile) as usize;
            self.latencies[position].as_secs_f64() * 1e3
        });

        println!(
            "{name:NAME_WIDTH$} rate={rate:<8.0} p50={p50:<7.2} p99={p99:<7.2} max={max:<6.0} \
             cpu_us={cpu_us:<8.1} failed={failed}"
        );
        self.failures.print("operations");
    }
}
