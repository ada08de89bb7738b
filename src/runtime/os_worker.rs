//! Threads for file operations, because these block.

use std::io;
use std::sync::{Mutex, mpsc};

use crate::common::lock::lock;

pub(super) type Job = Box<dyn FnOnce() + Send>;

/// Starts a thread that executes jobs in order. It ends when the last sender is dropped.
pub(super) fn worker(name: &str) -> io::Result<mpsc::Sender<Job>> {
    let (jobs, queue) = mpsc::channel::<Job>();
    let run = move || {
        for job in queue {
            // If a job panics, its caller gets an error and the thread continues with the next job.
            let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(job));
        }
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(run)?;
    Ok(jobs)
}

/// A [`worker`] that starts with its first job, because most directories never need it.
#[derive(Default)]
pub(super) struct LazyWorker(Mutex<Option<mpsc::Sender<Job>>>);

impl LazyWorker {
    /// Returns `None` if the system cannot start a thread now.
    pub(super) fn jobs(&self, name: &str) -> Option<mpsc::Sender<Job>> {
        let mut jobs = lock(&self.0);
        if jobs.is_none() {
            *jobs = worker(name).ok();
        }
        jobs.clone()
    }
}
