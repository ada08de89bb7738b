//! Lets a cluster with full disks accept the commands that delete data.

use std::time::Duration;

use super::Raft;
use crate::driver::{Call, FeatureCall};
use crate::error::NoLeader;
use crate::transport::probe::CleanupRequest;

impl Raft {
    /// Lets a cluster with full disks accept up to `max_bytes` of commands, so that you can delete
    /// data. Returns the bytes that the leader has granted. Any member can call this.
    ///
    /// kontiki cannot tell which commands delete data, so stop all other writers first. Each
    /// command counts with its length and 32 bytes. The servers notice the smaller state with their
    /// next snapshot, within about a minute.
    ///
    /// The leader grants no more than a quorum can store, which may be nothing. It grants at most
    /// 1 MiB at a time, or a 64th of a log segment if the segments are smaller than by default.
    ///
    /// The allowance ends after `duration`, which is limited to an hour, or when the leader
    /// changes. Another call replaces it, so a `max_bytes` of 0 withdraws it.
    ///
    /// # Errors
    ///
    /// Fails if no leader responds within the request timeout.
    #[doc(alias("NOSPACE", "disarm"))]
    pub async fn allow_cleanup(&self, max_bytes: u64, duration: Duration) -> Result<u64, NoLeader> {
        let duration = duration.min(CleanupRequest::MAX_DURATION);
        let call = |number| {
            Call::Feature(FeatureCall::AllowCleanup(CleanupRequest { number, max_bytes, duration }))
        };
        self.query(&call, self.deadline()).await.ok_or_else(NoLeader::default)
    }
}
