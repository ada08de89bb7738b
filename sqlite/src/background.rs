//! Runs blocking work for async callers.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use futures::channel::oneshot;
use kontiki::runtime::Runtime;

use crate::Error;
use crate::cancel::CancelToken;

/// Runs `work` on a thread that may block. Dropping the future cancels the [`CancelToken`] that
/// `work` receives, which interrupts its query.
pub(crate) async fn run_blocking<T: Send + 'static>(
    runtime: &dyn Runtime,
    work: impl FnOnce(Arc<CancelToken>) -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let cancel_token = CancelOnDrop(Arc::default());
    let (sender, receiver) = oneshot::channel();
    let shared = Arc::clone(&cancel_token.0);

    // Dropping the result of `spawn_blocking` detaches the task. The channel delivers its result.
    drop(runtime.spawn_blocking(Box::new(move || {
        let _ = sender.send(catch_unwind(AssertUnwindSafe(|| work(shared))));
    })));

    // The channel closes without a result only if the runtime shuts down before it runs `work`.
    let result = receiver.await.map_err(|_| Error::NotStarted)?;
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

struct CancelOnDrop(Arc<CancelToken>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
