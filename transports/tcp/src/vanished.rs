//! Tells a vanished machine from a slow process, whose kernel still accepts connections.
//!
//! TCP repeats a lost attempt only after a second, so a test makes several attempts of its own.
//! They go to the last address that has worked, and need neither a lookup nor a handshake.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::io::{AsyncWriteExt as _, copy, sink};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use kontiki::runtime::{BoxFuture, BoxStream};
use kontiki::transport::{MachineState, Peer};

use crate::machines::{Machine, TestState};
use crate::signal::timeout;
use crate::{Shared, lock};

/// Begins a test, or joins the running one. Returns `None` if no test is possible now.
pub(crate) fn test(
    shared: &Arc<Shared>,
    peer: &Peer,
    patience: Duration,
) -> Option<impl Future<Output = MachineState> + use<>> {
    if !shared.net.connects_to_kernel() {
        return None;
    }

    let machine = shared.machines.get(peer.id?)?;
    let began = shared.runtime.now();
    let mut state = lock(&machine.test);
    let running = match &*state {
        TestState::Unaccepted => return None,
        TestState::Paused(until) if began < *until => return None,
        TestState::Running(test) => test.upgrade(),
        TestState::Idle | TestState::Paused(_) => None,
    };
    if running.is_some() {
        return running;
    }

    let test = Test {
        address: shared.connector.last_used(&peer.address)?,
        round_trip: machine.long_round_trip()?,
        reads_before: machine.reads(),
        shared: Arc::clone(shared),
        machine: Arc::clone(&machine),
        patience,
        began,
    };
    let test = test.run().boxed().shared();
    *state = TestState::Running(test.downgrade()?);
    Some(test)
}

struct Test {
    shared: Arc<Shared>,
    machine: Arc<Machine>,
    address: String,
    patience: Duration,
    round_trip: Duration,
    began: Instant,
    reads_before: usize,
}

/// The reason why a test has found no evidence.
enum NoEvidence {
    Connected(BoxStream),
    DataReceived,
    /// This process lacks a resource, or was paused.
    LocalFailure,
}

type Attempts<'a> = FuturesUnordered<BoxFuture<'a, io::Result<BoxStream>>>;

impl Test {
    async fn run(self) -> MachineState {
        let Err(reason) = self.make_attempts().await else {
            *lock(&self.machine.test) = TestState::Idle;
            return MachineState::Vanished;
        };

        match reason {
            NoEvidence::Connected(stream) => {
                self.record_duration();
                self.wait_until_accepted(stream);
                MachineState::Responds
            }
            NoEvidence::DataReceived | NoEvidence::LocalFailure => {
                *lock(&self.machine.test) = TestState::Paused(self.began + self.patience);
                MachineState::Unknown
            }
        }
    }

    async fn make_attempts(&self) -> Result<(), NoEvidence> {
        let step = (self.patience + 2 * self.round_trip) / (ATTEMPTS + 2);
        let mut attempts = Attempts::new();
        for _ in 0..ATTEMPTS {
            attempts.push(self.shared.net.connect(&self.address));
            self.expect_silence(&mut attempts, step).await?;
        }

        self.expect_silence(&mut attempts, step + self.round_trip).await?;
        // A separate last step gives the runtime a turn to report what has arrived.
        self.expect_silence(&mut attempts, step).await
    }

    async fn expect_silence(
        &self,
        attempts: &mut Attempts<'_>,
        time: Duration,
    ) -> Result<(), NoEvidence> {
        let runtime = &self.shared.runtime;
        let planned_end = runtime.now() + time;
        if let Some(reason) = timeout(runtime, time, first_response(attempts)).await {
            return Err(reason);
        }

        if self.has_received_data() {
            return Err(NoEvidence::DataReceived);
        }
        if runtime.now() > planned_end + self.patience {
            return Err(NoEvidence::LocalFailure);
        }
        Ok(())
    }

    /// Prevents further tests until the peer has closed this connection. They would fill the queue
    /// of a process that accepts nothing, and then its kernel would no longer respond either.
    fn wait_until_accepted(&self, mut stream: BoxStream) {
        *lock(&self.machine.test) = TestState::Unaccepted;
        stream.set_max_unacknowledged(self.shared.config.stall_timeout);

        let machine = Arc::clone(&self.machine);
        let next_test = self.began + self.patience;
        let closed = self.shared.closed.clone();
        self.shared.runtime.spawn(Box::pin(async move {
            let closing = async {
                stream.close().await?;
                copy(stream, &mut sink()).await
            };
            closed.until(closing).await;
            *lock(&machine.test) = TestState::Paused(next_test);
        }));
    }

    /// Makes the next tests more patient if a living machine has needed long for this one.
    fn record_duration(&self) {
        let duration = self.shared.runtime.now().saturating_duration_since(self.began);
        if duration > self.round_trip {
            self.machine.add_round_trip(duration);
        }
    }

    fn has_received_data(&self) -> bool {
        self.machine.reads() != self.reads_before
    }
}

/// The callers drop a test as soon as a delayed message arrives.
impl Drop for Test {
    fn drop(&mut self) {
        if self.has_received_data() {
            self.record_duration();
        }
    }
}

/// Waits until an attempt shows anything but the absence of the peer.
async fn first_response(attempts: &mut Attempts<'_>) -> NoEvidence {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut};

    while let Some(result) = attempts.next().await {
        match result.map_err(|error| error.kind()) {
            Ok(stream) => return NoEvidence::Connected(stream),
            Err(ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut) => {}
            Err(_) => return NoEvidence::LocalFailure,
        }
    }
    std::future::pending().await
}

/// With 10 % packet loss in both directions, all attempts are lost in two of a million tests.
const ATTEMPTS: u32 = 8;
