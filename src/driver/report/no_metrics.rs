//! Replaces `metrics.rs` if the feature `metrics` is disabled. All functions do nothing.

use std::time::{Duration, Instant};

use crate::common::id::NodeId;
use crate::core::Core;
use crate::driver::env::Env;
use crate::driver::shared::SharedNode;
use crate::transport::Transport;

pub(crate) struct Metrics {
    pub(crate) commit_time: Timer,
    pub(crate) queue_time: Timer,
    pub(crate) write_time: Timer,
}

pub(crate) struct Timer;

impl Timer {
    pub(crate) fn for_apply(_: &Env) -> Self {
        Self
    }

    pub(crate) fn for_capture(_: &Env) -> Self {
        Self
    }

    pub(crate) fn record(&self, _: Duration) {}

    pub(crate) fn record_many(&self, _: Duration, _: u64) {}
}

impl Metrics {
    pub(crate) fn new(_: &Env) -> Self {
        Self { commit_time: Timer, queue_time: Timer, write_time: Timer }
    }

    pub(crate) fn turn_ended(&mut self, _: &Core) {}

    pub(crate) fn publish(
        &mut self,
        _: Instant,
        _: &SharedNode,
        _: &dyn Transport,
        _: &dyn Fn(NodeId) -> bool,
    ) {
    }
}
