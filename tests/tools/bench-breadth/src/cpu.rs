//! The CPU time of this process, on Linux.

use std::fs;

/// Returns the CPU time of this process and of its finished child processes, in seconds.
/// The result is NaN on systems without `/proc`.
pub(crate) fn seconds() -> f64 {
    ticks().map_or(f64::NAN, |ticks| ticks / TICKS_PER_SECOND)
}

fn ticks() -> Option<f64> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The name of the program is in parentheses, and may contain spaces.
    let (_, after_name) = stat.rsplit_once(')')?;
    // These fields are `utime`, `stime`, `cutime` and `cstime`.
    let times = after_name.split_whitespace().skip(11).take(4);
    times.map(|field| field.parse::<f64>().ok()).sum()
}

/// Linux reports times in this unit on all common architectures.
const TICKS_PER_SECOND: f64 = 100.0;
