//! Asks the leader for the health of the members; see `src/core/health/survey.rs`.

use std::time::Instant;

use super::Raft;
use crate::common::codec::{Field, read};
use crate::driver::shared::queries::PendingQuery;
use crate::driver::{Call, FeatureCall};
use crate::transport::health::{Survey, SurveyRequest};

impl Raft {
    /// Returns what the leader knows about the health of the members so far, or `None` if no leader
    /// responds before `deadline`.
    pub(crate) async fn survey(
        &self,
        request: &SurveyRequest,
        deadline: Instant,
    ) -> Option<Survey> {
        self.query(&|number| Call::Feature(FeatureCall::Survey(number, request.clone())), deadline)
            .await
    }

    /// Makes a call with the number of a query, and returns the first response to that query. The
    /// call is repeated, because probes may be lost.
    pub(crate) async fn query<T: Field>(
        &self,
        call: &(dyn Fn(u64) -> Call + Sync),
        deadline: Instant,
    ) -> Option<T> {
        let shared = self.shared();
        let runtime = self.runtime();
        let number = runtime.random();
        let mut query = PendingQuery::new(&shared.queries, number, 1);

        while runtime.now() < deadline && shared.stop_reason().is_none() {
            // If the queue is full, the call is lost like a probe.
            let _ = shared.calls.push(call(number));
            let repeat_at = deadline.min(runtime.now() + self.election_timeout() / 4);
            if self.until(repeat_at, &mut query.completion).await.is_some() {
                break;
            }
        }

        let mut response = query.take_responses().into_values().next()?;
        read(&mut response).ok()
    }
}
