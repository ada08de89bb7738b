//! A follower whose link reorders or loses appends.

use super::server::TestServer;
use crate::DatabaseSpace;
use crate::common::id::LogId;
use crate::storage::Entry;
use crate::transport::{MessageBody, RaftKind, RaftMessage};

/// Returns a follower that has an entry of its leader, and the position of that entry.
fn follower() -> (TestServer, LogId) {
    let server = TestServer::new(|_| {});
    server.become_follower(&[b"first"]);
    server.sent();
    let last = server.raft.status().last;
    (server, last)
}

/// Returns the append with the command that is `offset` entries after `base`.
fn append(base: LogId, offset: u64, command: &[u8]) -> RaftMessage {
    let log_id = LogId { index: base.index + offset, ..base };
    RaftMessage {
        kind: RaftKind::Append,
        term: base.term,
        log_id: LogId { index: log_id.index - 1, ..base },
        commit: base.index,
        entries: vec![Entry::application(log_id, command)],
        ..RaftMessage::default()
    }
}

/// Delivers a message of the leader, and returns whether the follower has rejected an append.
fn is_rejected(server: &TestServer, message: RaftMessage) -> bool {
    server.deliver(2, MessageBody::Raft(message));
    server.turn();
    let is_rejection = |body: &MessageBody| matches!(body, MessageBody::Raft(raft) if raft.reject);
    server.sent().iter().any(|(_, message)| is_rejection(&message.body))
}

#[test]
fn reordered_appends_are_stored_without_a_rejection() {
    let (server, base) = follower();
    for offset in [3, 2, 5, 2, 1, 4] {
        assert!(!is_rejected(&server, append(base, offset, b"x")), "{offset}");
    }
    assert_eq!(server.raft.status().last.index, base.index + 5);
}

#[test]
fn commit_index_of_an_early_append_without_entries_is_kept() {
    let (server, base) = follower();
    let commit = base.index + 1;
    let announcement = RaftMessage { commit, entries: Vec::new(), ..append(base, 2, b"") };
    for message in [append(base, 2, b"x"), announcement, append(base, 1, b"x")] {
        assert!(!is_rejected(&server, message));
    }

    assert_eq!(server.raft.status().last.index, base.index + 2);
    assert_eq!(server.raft.status().commit, commit);
}

#[test]
fn lost_append_is_reported_after_one_tick() {
    let (server, base) = follower();
    assert!(!is_rejected(&server, append(base, 2, b"x")));
    server.ticks(1);
    assert!(is_rejected(&server, append(base, 3, b"x")));
    assert!(is_rejected(&server, append(base, 4, b"x")));

    // The next gap gets a wait of its own.
    assert!(!is_rejected(&server, append(base, 1, b"x")));
    assert!(!is_rejected(&server, append(base, 3, b"x")));
}

#[test]
fn append_without_disk_space_is_reported_at_once() {
    let (server, base) = follower();
    server.raft.set_database_space(DatabaseSpace { available_bytes: 0, reserved_bytes: 1 });
    assert!(!is_rejected(&server, append(base, 1, b"x")));
    assert_eq!(server.raft.status().last, base);

    assert!(is_rejected(&server, append(base, 2, b"x")));
}

#[test]
fn waiting_appends_are_limited_in_number_and_size() {
    for (command_bytes, limit) in [(1, 64), (300 << 10, 3)] {
        let (server, base) = follower();
        let command = vec![0; command_bytes];
        let first_rejected = (0..100).find(|n| is_rejected(&server, append(base, n + 2, &command)));
        assert_eq!(first_rejected, Some(limit));
    }
}

#[test]
fn new_leader_finds_the_end_of_the_log_without_a_wait() {
    let (server, base) = follower();
    assert!(!is_rejected(&server, append(base, 2, b"old")));

    let new_base = LogId { term: base.term + 1, ..base };
    assert!(is_rejected(&server, append(new_base, 3, b"x")));
    assert!(is_rejected(&server, append(new_base, 2, b"x")));

    // The append of the old leader does not follow the entry of the new one.
    server.append(new_base.term, &[b"new"]);
    assert_eq!(server.raft.status().last, LogId { index: base.index + 1, ..new_base });
}
