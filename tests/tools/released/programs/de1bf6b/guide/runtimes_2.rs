use std::sync::Arc;

use futures::channel::oneshot;
use kontiki::runtime::{BoxFuture, Net, Runtime, Smol};
use kontiki_conformance::{self as conformance, Fixture, NetFixture, RuntimeFixture, Violation};

struct SmolFixture;

impl Fixture for SmolFixture {
    // Implement this method only if your runtime must poll the tests itself. By default, the thread
    // of the test polls them (`conformance::block_on`). If your runtime has a `block_on`, call it.
    // This example needs only `spawn`.
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        let (sender, receiver) = oneshot::channel();
        Smol::new().spawn(Box::pin(async move {
            case.await;
            // The receiver still exists, because this function owns it.
            let _ = sender.send(());
        }));
        conformance::block_on(receiver)?.map_err(|_| Violation::new("the case was dropped"))
    }
}

impl RuntimeFixture for SmolFixture {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(Smol::new())
    }
}

impl NetFixture for SmolFixture {
    fn net(&self) -> Arc<dyn Net> {
        Arc::new(Smol::new())
    }

    // For the tasks and timeouts of the tests. Any working runtime is suitable.
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(Smol::new())
    }

    // The address on which the tests listen. Defaults to "127.0.0.1:0".
    fn listen_address(&self) -> String {
        "127.0.0.1:0".to_owned()
    }
}

mod runtime {
    kontiki_conformance::runtime_tests!(super::SmolFixture);
}

mod sockets {
    kontiki_conformance::net_tests!(super::SmolFixture);
}

fn example() {
    // Each test calls this function.
    let name = "spawned_task_runs";
    conformance::run_case(conformance::runtime::CASES, name, Arc::new(SmolFixture));
}
