use std::time::Duration;

use kontiki::{Error, Raft, Status, recovery};

async fn run(start: impl AsyncFn() -> Result<Raft, Error>) -> Result<(), Error> {
    // A server that an operator has removed stays out.
    let is_replaced = |status: &Status| status.removed.is_some_and(|it| it.by_autopilot);
    loop {
        let raft = start().await?;
        raft.wait_until(Duration::MAX, is_replaced).await?;
        raft.shutdown().await?;
        recovery::join_again("/var/lib/flags").await?;
    }
}
