//! Settings that have no effect because of others. A node logs them when it starts.

use crate::config::Config;

impl Config {
    /// Returns a warning for each setting that the application has changed, but that has no effect.
    /// `requested_appends` is `max_inflight_appends` before the transport has limited it.
    pub(crate) fn ignored(&self, requested_appends: usize) -> Vec<String> {
        let default = Self::default();
        let mut ignored = Vec::new();

        if !self.takes_snapshots() {
            if ![0, default.snapshot_after_bytes].contains(&self.snapshot_after_bytes) {
                let reason =
                    "only snapshot_after_time applies, because snapshot_after_entries is 0";
                ignored.push(format!("Config::snapshot_after_bytes is ignored: {reason}"));
            }
            if self.max_log_bytes != default.max_log_bytes {
                let reason = "the log has no limit, because snapshot_after_entries is 0";
                ignored.push(format!("Config::max_log_bytes is ignored: {reason}"));
            }
        }

        let interval = self.min_snapshot_interval;
        if !self.snapshot_after_time.is_zero() && self.snapshot_after_time < interval {
            let reason = format!("min_snapshot_interval is longer ({interval:?})");
            ignored.push(format!("Config::snapshot_after_time is ignored: {reason}"));
        }

        let effective = self.max_inflight_appends;
        if requested_appends != default.max_inflight_appends && effective < requested_appends {
            let reason = format!("the queue of the transport has room for only {effective}");
            ignored.push(format!("Config::max_inflight_appends is ignored: {reason}"));
        }
        ignored
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn warnings_name_the_ignored_setting() {
        type Change = fn(&mut Config);
        let without_effect: [(&str, Change); 3] = [
            ("snapshot_after_bytes", |c| {
                (c.snapshot_after_entries, c.snapshot_after_bytes) = (0, 1 << 20);
            }),
            ("max_log_bytes", |c| (c.snapshot_after_entries, c.max_log_bytes) = (0, 1 << 20)),
            ("snapshot_after_time", |c| c.snapshot_after_time = Duration::from_secs(4)),
        ];
        for (setting, change) in without_effect {
            let mut config = Config::default();
            change(&mut config);
            let ignored = config.ignored(config.max_inflight_appends);
            assert_eq!(ignored.len(), 1, "{ignored:?}");
            let expected = format!("Config::{setting} is ignored: ");
            assert!(ignored[0].starts_with(&expected), "{ignored:?}");
        }
    }

    #[test]
    fn limit_of_the_transport_is_reported_if_another_one_was_set() {
        let mut config = Config::default();
        config.limit_appends_in_flight(16 << 20);
        assert_eq!(config.ignored(32), [""; 0]);
        let text = "Config::max_inflight_appends is ignored: \
                    the queue of the transport has room for only 8";
        assert_eq!(config.ignored(100), [text]);
    }

    #[test]
    fn settings_with_an_effect_cause_no_warning() {
        let mut config = Config::default();
        assert_eq!(config.ignored(32), [""; 0]);
        config.snapshot_after_time = Duration::from_secs(5);
        (config.snapshot_after_entries, config.snapshot_after_bytes) = (0, 0);
        assert_eq!(config.ignored(32), [""; 0]);
    }
}
