//! Runs the conformance suite for state machines.

use std::sync::atomic::{AtomicU64, Ordering};

use kontiki::{Bytes, StateMachine};
use kontiki_conformance::state_machine::OpenStateMachine;
use kontiki_conformance::{Fixture, KillTest, StateMachineFixture};

struct Databases {
    directory: tempfile::TempDir,
    count: AtomicU64,
}

impl Databases {
    fn new() -> Self {
        Self { directory: tempfile::tempdir().unwrap(), count: AtomicU64::new(0) }
    }

    /// Returns a function that opens the same new database each time.
    fn database(&self) -> OpenStateMachine {
        let number = self.count.fetch_add(1, Ordering::SeqCst);
        let path = self.directory.path().join(number.to_string());
        Box::new(move || crate::open(&path).machine())
    }
}

impl Fixture for Databases {}

impl StateMachineFixture for Databases {
    fn new_state_machine(&self) -> Box<dyn StateMachine> {
        self.database()()
    }

    fn durable(&self) -> Option<OpenStateMachine> {
        Some(self.database())
    }

    fn command(&self, number: u64) -> Bytes {
        crate::command(number)
    }

    fn has_deterministic_snapshots(&self) -> bool {
        false
    }
}

kontiki_conformance::state_machine_tests!(Databases::new());

#[test]
fn killed_process_keeps_position_owner_and_state() {
    let open = |directory: &std::path::Path| crate::open(directory).machine();
    let test = KillTest::new(open, crate::command).kills(40);
    test.compared_commands(crate::COMPARED_COMMANDS).run().unwrap();
}
