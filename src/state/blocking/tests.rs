//! Tests of the adapter for blocking state machines.

use std::pin::Pin;
use std::sync::{Weak, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Instant;

use super::*;
use crate::runtime::{BoxFuture, Timer};

#[test]
fn thread_releases_the_machine_before_it_wakes_the_caller() {
    let ((jobs, queue), (counts, counted)) = (mpsc::channel(), mpsc::channel());
    let machine = Arc::new(Mutex::new(Empty));
    let waker = Waker::from(Arc::new(OwnerCounter { machine: Arc::downgrade(&machine), counts }));
    let mut adapter = Adapter { machine, runtime: Some(Arc::new(Queue(jobs))), deadline: None };
    let mut call = adapter.sync();
    assert!(call.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    queue.try_recv().unwrap()();
    assert_eq!(counted.try_recv(), Ok(1), "only the adapter may own the machine");
}

/// Counts the owners of a machine at the moment of each wake-up.
struct OwnerCounter {
    machine: Weak<Mutex<Empty>>,
    counts: mpsc::Sender<usize>,
}

impl Wake for OwnerCounter {
    fn wake(self: Arc<Self>) {
        self.counts.send(self.machine.strong_count()).unwrap();
    }
}

/// A runtime that passes its blocking work to the test.
#[derive(Debug)]
struct Queue(mpsc::Sender<Box<dyn FnOnce() + Send>>);

impl Runtime for Queue {
    fn spawn(&self, _: BoxFuture<'static>) {
        unreachable!("the adapter has no tasks")
    }

    fn now(&self) -> Instant {
        unreachable!("the adapter has no clock")
    }

    fn timer(&self, _: Instant) -> Pin<Box<dyn Timer>> {
        unreachable!("the adapter has no timers")
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        self.0.send(work).unwrap();
        Box::pin(std::future::pending())
    }
}

struct Empty;

impl BlockingStateMachine for Empty {
    fn apply(&mut self, commands: Vec<Command>) -> Result<Vec<Bytes>, BoxError> {
        Ok(vec![Bytes::new(); commands.len()])
    }

    fn snapshot(&mut self) -> Result<WriteSnapshot, BoxError> {
        Ok(Box::new(|_| Ok(())))
    }

    fn restore(&mut self, _: &SnapshotMeta, _: &mut dyn Read) -> Result<(), BoxError> {
        Ok(())
    }

    fn has_existing_data(&mut self) -> Result<bool, BoxError> {
        Ok(false)
    }
}
