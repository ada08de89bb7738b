use kontiki::{Health, Raft};

/// Returns the HTTP status codes for `/live` and `/ready`.
fn probes(raft: &Raft) -> (u16, u16) {
    match raft.status().health() {
        Health::Ready => (200, 200),
        // Restart the process.
        Health::Stopped(_) | Health::StateMachineStalled { .. } => (503, 503),
        _ => (200, 503), // For example, there is no leader.
    }
}
