//! Formats the times in responses.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Formats a time as in RFC 3339, in whole seconds.
///
/// A wrong clock, also that of another server, can give a time before 1970 or after 9999, for which
/// the formatter would panic. The result is then the nearest time within these years.
pub(super) fn rfc3339(time: SystemTime) -> String {
    let time = time.clamp(UNIX_EPOCH, UNIX_EPOCH + END_OF_9999);
    humantime::format_rfc3339_seconds(time).to_string()
}

const END_OF_9999: Duration = Duration::from_secs(253_402_300_799);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_of_a_wrong_clock_is_the_nearest_valid_one() {
        let day = Duration::from_hours(24);

        assert_eq!(rfc3339(UNIX_EPOCH + day), "1970-01-02T00:00:00Z");
        assert_eq!(rfc3339(UNIX_EPOCH - day), "1970-01-01T00:00:00Z");
        assert_eq!(rfc3339(UNIX_EPOCH + END_OF_9999 + day), "9999-12-31T23:59:59Z");
    }
}
