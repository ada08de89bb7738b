//! A restore is visible, and pauses commands only for a backup that has arrived completely.

use std::io;

use futures::FutureExt as _;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::{BoxFuture, join, select};
use futures::io::Cursor;
use futures::stream::TryStreamExt as _;
use kontiki::backup::RestoreError;
use kontiki::{EventKind, LogId, ProposeError, RestoreStep};

use super::{Server, read, write};
use crate::machines::{Machines, SECOND, run, start};

const STATE_BYTES: u64 = 600_000;

/// Starts three servers, and takes a backup, after which their state changes.
async fn servers_and_backup(machines: &Machines) -> ([Server; 3], Vec<u8>) {
    let nodes = machines.three_notes(|config| config.max_command_bytes = 80_000).await;
    write(&nodes[0], &STATE_BYTES.to_string()).await;
    let mut backup = Vec::new();
    nodes[0].raft().backup(&mut backup).await.unwrap();
    write(&nodes[0], "+later").await;
    (nodes, backup)
}

/// A restore whose client has stalled before the last bytes of the backup.
struct Stalled<'a> {
    call: BoxFuture<'a, Result<LogId, RestoreError>>,
    client: UnboundedSender<io::Result<Vec<u8>>>,
    rest: Vec<u8>,
}

impl<'a> Stalled<'a> {
    async fn begin(machines: &Machines, node: &'a Server, mut backup: Vec<u8>) -> Self {
        let rest = backup.split_off(backup.len() - 20);
        let (client, parts) = unbounded();
        client.unbounded_send(Ok(backup)).unwrap();

        let mut call = node.raft().restore(Box::pin(parts.into_async_read())).boxed();
        select(&mut call, machines.pause(5 * SECOND).boxed()).await;
        Self { call, client, rest }
    }

    async fn finish(self) -> Result<LogId, RestoreError> {
        self.client.unbounded_send(Ok(self.rest)).unwrap();
        drop(self.client);
        self.call.await
    }
}

/// Returns the steps in the events of a server, and checks that its status shows the last one.
fn steps(node: &Server) -> Vec<RestoreStep> {
    let mut events = node.raft().events();
    let mut steps = Vec::new();
    while let Some(event) = events.try_next() {
        if let EventKind::Restore(step) = event.kind {
            steps.push(step);
        }
    }
    assert_eq!(node.status().restore, steps.last().copied());
    steps
}

async fn has_temporary_file(machines: &Machines, n: u64) -> bool {
    let files = machines.read_files(n, "data/snapshots").await;
    files.into_iter().any(|(name, _)| name.starts_with("tmp-"))
}

#[test]
fn commands_continue_while_a_backup_is_received() {
    run(|machines| async move {
        let ([a, b, _c], backup) = servers_and_backup(&machines).await;
        let stalled = Stalled::begin(&machines, &b, backup).await;
        write(&a, "+during").await;
        assert_eq!((steps(&a), steps(&b)), (vec![], vec![RestoreStep::Receiving]));

        let done = RestoreStep::Done { at: stalled.finish().await.unwrap() };
        assert_eq!(read(&a).await, "");
        assert_eq!(steps(&a), [RestoreStep::Replacing, done]);
        assert_eq!(steps(&b), [RestoreStep::Receiving, RestoreStep::Replacing, done]);

        // A restart replays the restore, but does not report it again.
        let restarted = start(machines.notes_of_three(3)).await;
        assert_eq!(read(&restarted).await, "");
        assert_eq!(steps(&restarted), []);
    });
}

#[test]
fn corrupt_backup_never_reaches_the_log() {
    run(|machines| async move {
        let ([a, b, _c], mut backup) = servers_and_backup(&machines).await;
        backup.truncate(backup.len() - 1);
        let error = b.raft().restore(Box::pin(Cursor::new(backup))).await.unwrap_err();
        assert!(matches!(error, RestoreError::Archive(_)), "{error:?}");

        machines.pause(5 * SECOND).await;
        assert_eq!(steps(&a), []);
        assert_eq!(steps(&b), [RestoreStep::Receiving, RestoreStep::Cancelled]);
        assert!(!has_temporary_file(&machines, 2).await);
    });
}

#[test]
fn dropped_call_cancels_the_reception() {
    run(|machines| async move {
        let ([a, _b, _c], backup) = servers_and_backup(&machines).await;
        let stalled = Stalled::begin(&machines, &a, backup).await;
        assert!(has_temporary_file(&machines, 1).await);
        drop(stalled);

        machines.pause(5 * SECOND).await;
        assert_eq!(steps(&a), [RestoreStep::Receiving, RestoreStep::Cancelled]);
        assert!(!has_temporary_file(&machines, 1).await);
    });
}

#[test]
fn shutdown_ends_a_stalled_reception() {
    run(|machines| async move {
        let ([_a, b, _c], backup) = servers_and_backup(&machines).await;
        let Stalled { call, client: _client, .. } = Stalled::begin(&machines, &b, backup).await;
        let (restored, stopped) = join(call, b.clone().shutdown()).await;
        stopped.unwrap();
        assert!(matches!(restored, Err(RestoreError::Propose(ProposeError::Stopped(_)))));
    });
}

/// Leaves server 2 space for the two copies of a restore, but not for a temporary file.
async fn limit_disk(machines: &Machines) {
    machines.sim.set_free_disk_bytes(2, Some(11 * STATE_BYTES / 4));
    machines.pause(5 * SECOND).await;
}

#[test]
fn backup_without_space_for_a_third_copy_is_streamed() {
    run(|machines| async move {
        let ([a, b, _c], backup) = servers_and_backup(&machines).await;
        limit_disk(&machines).await;

        let stalled = Stalled::begin(&machines, &b, backup).await;
        assert_eq!(a.propose(&"+".to_owned()).await, Err(ProposeError::StateReplaced));
        assert_eq!(steps(&a), [RestoreStep::Replacing]);

        let done = RestoreStep::Done { at: stalled.finish().await.unwrap() };
        assert_eq!(read(&a).await, "");
        assert_eq!(steps(&b), [RestoreStep::Replacing, done]);
    });
}

#[test]
fn abandoned_stream_is_reported_as_cancelled() {
    run(|machines| async move {
        let ([a, b, _c], backup) = servers_and_backup(&machines).await;
        limit_disk(&machines).await;
        drop(Stalled::begin(&machines, &b, backup).await);

        machines.pause(60 * SECOND).await;
        assert_eq!(steps(&a), [RestoreStep::Replacing, RestoreStep::Cancelled]);
        write(&a, "+after").await;
    });
}
