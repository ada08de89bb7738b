//! Counts allocations.

use peak_alloc::PeakAlloc;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// Runs `work`, which may allocate at most `max_bytes` in addition to the memory already in use.
///
/// The counter covers the whole process. Run only one target at a time.
pub(crate) fn within<T>(max_bytes: usize, work: impl FnOnce() -> T) -> T {
    let (done, peak) = measure(work);
    assert!(peak <= max_bytes, "{peak} bytes were allocated, {max_bytes} are allowed");
    done
}

/// Like [`within`], for a limit of a few kilobytes. The test harness allocates that much on its own
/// threads when a test begins or ends, so only an excess that repeats is caused by `work`.
pub(crate) fn repeat_within<T>(max_bytes: usize, work: impl Fn() -> T) -> T {
    let mut attempts = std::iter::repeat_with(|| measure(&work)).take(MAX_ATTEMPTS - 1);
    let fitting = attempts.find(|(_, peak)| *peak <= max_bytes);
    fitting.map_or_else(|| within(max_bytes, &work), |(done, _)| done)
}

/// Returns the result of `work`, and the most memory that the process has added during it.
fn measure<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = ALLOCATOR.current_usage();
    ALLOCATOR.reset_peak_usage();
    let done = work();
    (done, ALLOCATOR.peak_usage().saturating_sub(before))
}

const MAX_ATTEMPTS: usize = 10;
