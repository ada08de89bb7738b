//! Real time and real threads, which tests of real processes require.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

#[expect(clippy::disallowed_methods, reason = "real processes in real time")]
pub(crate) fn now() -> Instant {
    Instant::now()
}

pub(crate) fn pause(ms: u64) {
    pause_for(Duration::from_millis(ms));
}

#[expect(clippy::disallowed_methods, reason = "real processes in real time")]
pub(crate) fn pause_for(time: Duration) {
    std::thread::sleep(time);
}

#[expect(clippy::disallowed_methods, reason = "clients of real processes are real threads")]
pub(crate) fn spawn<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    std::thread::spawn(run)
}

#[expect(clippy::disallowed_methods, reason = "each run uses a new seed and prints it")]
pub(crate) fn new_seed() -> u64 {
    fastrand::u64(..)
}

#[cfg(target_os = "linux")]
pub(crate) const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

#[cfg(target_os = "linux")]
#[expect(clippy::disallowed_methods, reason = "reference for the clocks of the servers")]
pub(crate) fn since_the_epoch() -> Duration {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}
