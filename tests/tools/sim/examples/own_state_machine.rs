//! Tests your own state machine with the simulator's faults, and compares all replicas. The code
//! from `Lottery` to `main` is all that you need.
//!
//! This state machine draws a winner among all entrants. The defective version uses a map with a
//! random order. It draws a different winner on each replica, which a test with one replica cannot
//! detect.
//!
//! ```sh
//! cargo run -p kontiki-sim --example own_state_machine
//! ```

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::ByteReader;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxError, Command, Snapshot, StateMachine};
use kontiki_sim::kit::{Workload, check};

/// The workload: one of the two state machines, and clients that enter and draw.
pub(crate) struct Lottery {
    pub(crate) deterministic: bool,
}

impl Workload for Lottery {
    fn machine(&self) -> Box<dyn StateMachine> {
        Box::new(Entrants { deterministic: self.deterministic, names: BTreeSet::new() })
    }

    fn command(&self, rng: &mut fastrand::Rng) -> Bytes {
        // 0 draws a winner. Every other number is the name of an entrant.
        Bytes::from(vec![rng.u8(..10)])
    }
}

pub(crate) fn main() {
    let deterministic = check(Arc::new(Lottery { deterministic: true }), 1..6);
    println!(
        "deterministic: {} runs without a violation",
        deterministic.expect("it is deterministic").len()
    );
    let failure = check(Arc::new(Lottery { deterministic: false }), 1..6)
        .expect_err("it is not deterministic");
    println!("not deterministic: {failure}");
}

/// The state machine: all entrants who were not drawn yet.
struct Entrants {
    deterministic: bool,
    names: BTreeSet<u8>,
}

impl Entrants {
    fn draw(&mut self) -> Option<u8> {
        let drawn = if self.deterministic {
            self.names.first().copied()
        } else {
            // The defect: this order differs between replicas.
            #[expect(clippy::disallowed_types, reason = "this example shows the problem")]
            let shuffled: std::collections::HashSet<u8> = self.names.iter().copied().collect();
            shuffled.into_iter().next()
        };
        if let Some(name) = &drawn {
            self.names.remove(name);
        }
        drawn
    }
}

#[async_trait]
impl StateMachine for Entrants {
    async fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        let mut responses = Vec::with_capacity(commands.len());
        for command in commands {
            let response = match command.data.first() {
                None | Some(0) => self.draw(),
                Some(&name) => self.names.insert(name).then_some(name),
            };
            responses.push(response.map_or_else(Bytes::new, |name| Bytes::from(vec![name])));
        }
        Ok(responses)
    }

    async fn snapshot(&mut self) -> Result<Box<dyn Snapshot>, BoxError> {
        Ok(Box::new(Names(self.names.iter().copied().collect())))
    }

    async fn restore(&mut self, _: &SnapshotMeta, mut from: ByteReader) -> Result<(), BoxError> {
        let mut names = Vec::new();
        from.read_to_end(&mut names).await?;
        self.names = names.into_iter().collect();
        Ok(())
    }

    async fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}

struct Names(Vec<u8>);

#[async_trait]
impl Snapshot for Names {
    async fn write_to(
        self: Box<Self>,
        sink: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), BoxError> {
        Ok(sink.write_all(&self.0).await?)
    }
}
