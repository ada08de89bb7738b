//! Runtimes and their sockets.

use std::sync::Arc;
use std::time::Duration;

use kontiki::runtime::sim::Sim;
use kontiki::runtime::{AsyncStd, BoxFuture, Net, Runtime, Smol, Tokio};
use kontiki_conformance::{
    self as conformance, Fixture, NetFixture, RuntimeFixture, TestRuntime, Violation,
};

/// A runtime with its sockets, and the function that runs a case.
struct AdapterFixture<T> {
    adapter: Arc<T>,
    run: fn(BoxFuture<'static>) -> Result<(), Violation>,
}

impl<T: Runtime + Net> Fixture for AdapterFixture<T> {
    fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
        (self.run)(case)
    }
}

impl<T: Runtime + Net> RuntimeFixture for AdapterFixture<T> {
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::<T>::clone(&self.adapter)
    }
}

impl<T: Runtime + Net> NetFixture for AdapterFixture<T> {
    fn net(&self) -> Arc<dyn Net> {
        Arc::<T>::clone(&self.adapter)
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::<T>::clone(&self.adapter)
    }
}

mod smol {
    use super::*;

    fn fixture() -> AdapterFixture<Smol> {
        let run = |case| {
            ::smol::block_on(case);
            Ok(())
        };
        AdapterFixture { adapter: Arc::new(Smol::new()), run }
    }

    kontiki_conformance::runtime_tests!(fixture());
    kontiki_conformance::net_tests!(fixture());
}

/// The smol adapter on an executor of the application.
mod smol_executor {
    use super::*;

    struct ExecutorFixture(Arc<::smol::Executor<'static>>);

    fn fixture() -> ExecutorFixture {
        let executor = Arc::new(::smol::Executor::new());
        let running = Arc::clone(&executor);
        let run = move || ::smol::block_on(running.run(std::future::pending::<()>()));
        ::smol::unblock(run).detach();
        ExecutorFixture(executor)
    }

    impl Fixture for ExecutorFixture {
        fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
            ::smol::block_on(case);
            Ok(())
        }
    }

    impl RuntimeFixture for ExecutorFixture {
        fn runtime(&self) -> Arc<dyn Runtime> {
            Arc::new(Smol::on(Arc::clone(&self.0)))
        }
    }

    kontiki_conformance::runtime_tests!(fixture());
}

mod async_std {
    use super::*;

    fn fixture() -> AdapterFixture<AsyncStd> {
        let run = |case| {
            ::async_std::task::block_on(case);
            Ok(())
        };
        AdapterFixture { adapter: Arc::new(AsyncStd::new()), run }
    }

    kontiki_conformance::runtime_tests!(fixture());
    kontiki_conformance::net_tests!(fixture());
}

/// Tokio polls the cases.
mod tokio {
    use super::*;

    struct Inside(::tokio::runtime::Runtime);

    fn fixture() -> Inside {
        Inside(new_tokio())
    }

    impl Fixture for Inside {
        fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
            self.0.block_on(case);
            Ok(())
        }
    }

    impl RuntimeFixture for Inside {
        fn runtime(&self) -> Arc<dyn Runtime> {
            Arc::new(Tokio::new(self.0.handle().clone()))
        }
    }

    impl NetFixture for Inside {
        fn net(&self) -> Arc<dyn Net> {
            Arc::new(Tokio::new(self.0.handle().clone()))
        }

        fn runtime(&self) -> Arc<dyn Runtime> {
            RuntimeFixture::runtime(self)
        }
    }

    kontiki_conformance::runtime_tests!(fixture());
    kontiki_conformance::net_tests!(fixture());
}

/// A thread that does not belong to tokio polls the cases.
mod tokio_from_outside {
    use super::*;

    struct Outside(::tokio::runtime::Runtime);

    impl Fixture for Outside {}

    impl RuntimeFixture for Outside {
        fn runtime(&self) -> Arc<dyn Runtime> {
            Arc::new(Tokio::new(self.0.handle().clone()))
        }
    }

    impl NetFixture for Outside {
        fn net(&self) -> Arc<dyn Net> {
            Arc::new(Tokio::new(self.0.handle().clone()))
        }

        fn runtime(&self) -> Arc<dyn Runtime> {
            RuntimeFixture::runtime(self)
        }
    }

    kontiki_conformance::runtime_tests!(Outside(new_tokio()));
    kontiki_conformance::net_tests!(Outside(new_tokio()));
}

/// The wrapper for tests is itself a correct runtime.
mod test_runtime {
    use super::*;

    struct Wrapped(TestRuntime);

    impl Fixture for Wrapped {
        fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
            conformance::block_on(self.0.run(case))
        }
    }

    impl RuntimeFixture for Wrapped {
        fn runtime(&self) -> Arc<dyn Runtime> {
            Arc::new(self.0.clone())
        }
    }

    impl NetFixture for Wrapped {
        fn net(&self) -> Arc<dyn Net> {
            Arc::new(self.0.clone())
        }

        fn runtime(&self) -> Arc<dyn Runtime> {
            Arc::new(self.0.clone())
        }
    }

    kontiki_conformance::runtime_tests!(Wrapped(TestRuntime::new(AsyncStd::new())));
    kontiki_conformance::net_tests!(Wrapped(TestRuntime::new(AsyncStd::new())));

    mod fast_forward {
        use super::*;
        kontiki_conformance::runtime_tests!(Wrapped(TestRuntime::fast_forward(AsyncStd::new())));
    }
}

mod sim {
    use super::*;

    struct SimFixture(Sim);

    impl Fixture for SimFixture {
        fn run(&self, case: BoxFuture<'static>) -> Result<(), Violation> {
            let hour = Duration::from_secs(3_600);
            self.0.run_until(hour, case).map_err(|error| Violation::new(error.to_string()))
        }
    }

    impl RuntimeFixture for SimFixture {
        fn runtime(&self) -> Arc<dyn Runtime> {
            self.0.process(1)
        }

        fn propagates_panics(&self) -> bool {
            true
        }
    }

    impl NetFixture for SimFixture {
        fn net(&self) -> Arc<dyn Net> {
            self.0.process(1)
        }

        fn runtime(&self) -> Arc<dyn Runtime> {
            self.0.process(1)
        }
    }

    kontiki_conformance::runtime_tests!(SimFixture(Sim::new(0)));
    kontiki_conformance::net_tests!(SimFixture(Sim::new(0)));

    #[cfg(feature = "slow-tests")]
    #[test]
    fn all_cases_pass_with_twenty_seeds() {
        for seed in 1..=20 {
            for case in conformance::runtime::CASES {
                let fixture: Arc<dyn RuntimeFixture> = Arc::new(SimFixture(Sim::new(seed)));
                conformance::run_case(conformance::runtime::CASES, case.name(), fixture);
            }
            for case in conformance::net::CASES {
                let fixture: Arc<dyn NetFixture> = Arc::new(SimFixture(Sim::new(seed)));
                conformance::run_case(conformance::net::CASES, case.name(), fixture);
            }
        }
    }
}

fn new_tokio() -> ::tokio::runtime::Runtime {
    ::tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}
