//! Most tests wrap the simulator, so that they control the "real" time and the executor.

use std::future::pending;
use std::io::ErrorKind;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::join;
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{FileOp, Net as _, Runtime, Smol};

use super::{MAX_STEP, TestRuntime};
use crate::block_on;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

async fn sleep(runtime: &impl Runtime, time: Duration) {
    runtime.timer(runtime.now() + time).await;
}

/// Starts a test that never ends. Returns its runtime, which wraps process 1.
fn start(sim: &Sim) -> TestRuntime {
    let runtime = TestRuntime::new(sim.process(1));
    let running = runtime.clone();
    sim.process(1).spawn(Box::pin(async move { running.run(pending()).await }));
    runtime
}

/// Returns how far the clock advances while `real` time passes.
fn advance(sim: &Sim, runtime: &TestRuntime, real: Duration) -> Duration {
    let before = runtime.now();
    sim.run_for(real);
    runtime.now() - before
}

#[test]
fn idle_clock_follows_real_time() {
    let sim = Sim::new(1);
    let passed = advance(&sim, &start(&sim), 10 * SECOND);
    assert!((9 * SECOND..=10 * SECOND).contains(&passed), "{passed:?}");
}

#[test]
fn clock_does_not_advance_outside_of_a_test() {
    let sim = Sim::new(1);
    let runtime = TestRuntime::fast_forward(sim.process(1));
    let waiting = runtime.clone();
    runtime.spawn(Box::pin(async move { sleep(&waiting, SECOND).await }));
    assert_eq!(advance(&sim, &runtime, 10 * SECOND), Duration::ZERO);
}

#[test]
fn clock_is_paused_while_a_task_waits_for_its_executor() {
    let sim = Sim::new(1);
    let (runtime, (wake, woken)) = (start(&sim), oneshot::channel());
    runtime.with_executor(sim.process(2)).spawn(Box::pin(async { woken.await.unwrap() }));
    sim.run_for(SECOND);
    sim.pause(2);
    wake.send(()).unwrap();
    assert!(advance(&sim, &runtime, 10 * SECOND) <= SECOND / 10);
    sim.resume(2);
    assert!(advance(&sim, &runtime, 10 * SECOND) >= 9 * SECOND);
}

#[test]
fn clock_that_is_always_paused_reaches_real_speed_after_a_minute() {
    let sim = Sim::new(1);
    let runtime = start(&sim);
    runtime.with_executor(sim.process(2)).spawn(Box::pin(async {}));
    sim.pause(2);
    assert!((SECOND / 4..=SECOND / 2).contains(&advance(&sim, &runtime, 50 * SECOND)));
    sim.run_for(20 * SECOND);
    assert!(advance(&sim, &runtime, 10 * SECOND) >= 9 * SECOND);
}

#[test]
fn suspended_process_loses_at_most_one_step() {
    let sim = Sim::new(1);
    let runtime = start(&sim);
    sim.run_for(SECOND);
    sim.pause(1);
    sim.run_for(100 * SECOND);
    sim.resume(1);
    assert!(advance(&sim, &runtime, MAX_STEP / 2) <= MAX_STEP);
}

#[test]
fn clock_is_paused_during_a_file_operation() {
    let sim = Sim::new(1);
    let runtime = start(&sim);
    let files = runtime.directory("data".as_ref()).unwrap();
    sim.process(1).files("data").set_stalled(true);
    runtime.spawn(Box::pin(async move { drop(files.run(vec![FileOp::SyncDir]).await) }));
    assert!(advance(&sim, &runtime, 10 * SECOND) <= SECOND / 10);
}

#[test]
fn completed_file_operation_does_not_pause_the_clock_until_it_is_polled() {
    let sim = Sim::new(1);
    let runtime = start(&sim);
    let files = runtime.directory("data".as_ref()).unwrap();
    let mut operation = files.run(vec![FileOp::SyncDir]);
    assert!(operation.as_mut().now_or_never().is_none());
    assert!(advance(&sim, &runtime, 10 * SECOND) >= 9 * SECOND);
}

#[test]
fn clock_is_paused_during_blocking_work() {
    let (runtime, real) = (TestRuntime::new(Smol::new()), Smol::new());
    let test = async {
        let ((end, ended), start) = (mpsc::channel(), (runtime.now(), real.now()));
        let work = runtime.spawn_blocking(Box::new(move || ended.recv().unwrap()));
        let waiting = async {
            sleep(&real, 5 * MAX_STEP).await;
            let passed = runtime.now() - start.0;
            end.send(()).unwrap();
            passed
        };
        let ((), passed) = join(work, waiting).await;
        assert!(passed <= (real.now() - start.1) / 50, "{passed:?}");
    };
    block_on(runtime.run(test)).unwrap();
}

#[test]
fn fast_forward_jumps_to_each_timer() {
    let sim = Sim::new(1);
    let runtime = TestRuntime::fast_forward(sim.process(1));
    let test = async move {
        let start = (runtime.now(), runtime.wall_clock());
        let (waiting, (sender, woken_at)) = (runtime.clone(), oneshot::channel());
        runtime.spawn(Box::pin(async move {
            sleep(&waiting, SECOND).await;
            sender.send(waiting.now()).unwrap();
        }));
        let ends = async {
            sleep(&runtime, DAY).await;
            (runtime.now(), runtime.wall_clock())
        };
        assert_eq!(runtime.run(ends).await, (start.0 + DAY, start.1 + DAY));
        assert_eq!(woken_at.await, Ok(start.0 + SECOND));
    };
    sim.run_until(SECOND / 20, test).unwrap();
}

#[test]
fn fast_forward_has_no_sockets_and_no_other_threads() {
    let runtime = TestRuntime::fast_forward(Smol::new());
    let test = async {
        let error = runtime.listen("127.0.0.1:0").await.err().unwrap();
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        let (sender, thread) = mpsc::channel();
        let work = move || sender.send(thread::current().id()).unwrap();
        runtime.spawn_blocking(Box::new(work)).await;
        assert_eq!(thread.recv(), Ok(thread::current().id()));
    };
    block_on(runtime.run(test)).unwrap();
}

#[test]
fn end_of_a_test_cancels_its_tasks() {
    let runtime = TestRuntime::new(Smol::new());
    for _ in 0..2 {
        let (held, dropped) = oneshot::channel::<()>();
        let test = async {
            runtime.spawn(Box::pin(async move {
                let _held = held;
                pending::<()>().await;
            }));
            sleep(&runtime, MAX_STEP).await;
        };
        block_on(runtime.run(test)).unwrap();
        assert_eq!(block_on(dropped), Ok(Err(oneshot::Canceled)));
    }
}
