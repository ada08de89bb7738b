//! Runs blocking work for async callers.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use futures::channel::oneshot;
use kontiki::runtime::Runtime;

use crate::Error;
use crate::files::readers::Control;

/// Runs `work` on a thread that may block. If the future is dropped, its reader is cancelled.
pub(crate) async fn unblock<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce(Arc<Control>) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let (control, (sender, result)) = (CancelOnDrop(Arc::default()), oneshot::channel());
    let shared = Arc::clone(&control.0);
    // The work continues after this future is dropped.
    drop(runtime.spawn_blocking(Box::new(move || {
        let _ = sender.send(catch_unwind(AssertUnwindSafe(|| work(shared))));
    })));
    // Only a runtime that shuts down drops the work.
    result.await.map_err(|_| Error::NotStarted)?.unwrap_or_else(|panic| resume_unwind(panic))
}

struct CancelOnDrop(Arc<Control>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
