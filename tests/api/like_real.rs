//! A simulated machine that kontiki takes for a real one.

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Instant, SystemTime};

use async_trait::async_trait;
use kontiki::runtime::sim::SimProcess;
use kontiki::runtime::{BoxFuture, BoxStream, Files, Listener, Net, Runtime, Timer};

#[derive(Debug)]
pub(crate) struct LikeReal {
    process: Arc<SimProcess>,
    pub(crate) opened_directories: Arc<AtomicUsize>,
}

impl LikeReal {
    pub(crate) fn new(process: Arc<SimProcess>) -> Self {
        Self { process, opened_directories: Arc::default() }
    }
}

impl Runtime for LikeReal {
    fn spawn(&self, task: BoxFuture<'static>) {
        self.process.spawn(task);
    }

    fn now(&self) -> Instant {
        self.process.now()
    }

    fn timer(&self, deadline: Instant) -> Pin<Box<dyn Timer>> {
        self.process.timer(deadline)
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static> {
        self.process.spawn_blocking(work)
    }

    fn wall_clock(&self) -> SystemTime {
        self.process.wall_clock()
    }

    fn random(&self) -> u64 {
        self.process.random()
    }

    fn directory(&self, path: &Path) -> io::Result<Arc<dyn Files>> {
        self.opened_directories.fetch_add(1, Ordering::Relaxed);
        self.process.directory(path)
    }
}

#[async_trait]
impl Net for LikeReal {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        self.process.dial(address).await
    }

    async fn listen(&self, address: &str) -> io::Result<Box<dyn Listener>> {
        self.process.listen(address).await
    }
}
