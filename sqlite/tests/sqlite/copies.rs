//! Copies of the database for other servers and backups.

use futures::io::Cursor;
use kontiki::blocking::block_on;
use kontiki::storage::SnapshotMeta;
use kontiki::{BoxResult, LogId, Snapshot, StateMachine};
use tempfile::tempdir;

use crate::{apply, number, open};

fn bytes(state: Box<dyn Snapshot>) -> BoxResult<Vec<u8>> {
    let mut bytes = Vec::new();
    block_on(state.write_to(&mut bytes)).map(|()| bytes)
}

fn restore(machine: &mut dyn StateMachine, bytes: &[u8]) -> BoxResult<()> {
    let meta = SnapshotMeta { log_id: LogId { term: 2, index: 900 }, ..SnapshotMeta::default() };
    block_on(machine.restore(&meta, Box::pin(Cursor::new(bytes.to_vec()))))
}

/// Earlier captures keep the later changes in the WAL.
#[test]
fn overlapping_captures_have_their_own_state() {
    let [one, two] = [(); 2].map(|()| tempdir().unwrap());
    let (sender, receiver) = (open(one.path()), open(two.path()));
    let (mut machine, mut restored) = (sender.machine(), receiver.machine());
    apply(&mut *machine, &["CREATE TABLE t (id INTEGER PRIMARY KEY, n, pad)"]);
    let (mut rng, mut captures) = (fastrand::Rng::with_seed(1), Vec::new());
    let sum = "SELECT total(id * n) FROM t";
    let sum = format!("SELECT CAST(({sum}) AS INTEGER)");
    for _ in 0..150 {
        let (id, n, len) = (rng.u32(..60), rng.u32(..1_000), rng.u32(..30_000));
        let sql = match rng.u8(..4) {
            0 => format!("DELETE FROM t WHERE id % 9 = {id} % 9"),
            _ => format!("REPLACE INTO t VALUES ({id}, {n}, printf('%.{len}c', {n}))"),
        };
        apply(&mut *machine, &[&sql]);
        if rng.u8(..4) == 0 {
            captures.push((number(&sender, &sum), block_on(machine.snapshot()).unwrap()));
        }
        if !captures.is_empty() && rng.u8(..4) == 0 {
            let (expected, state) = captures.remove(rng.usize(..captures.len()));
            restore(&mut *restored, &bytes(state).unwrap()).unwrap();
            assert_eq!(number(&receiver, &sum), expected);
            let check = "SELECT integrity_check = 'ok' FROM pragma_integrity_check";
            assert_eq!(number(&receiver, check), 1);
        }
    }
}

#[test]
fn invalid_copy_keeps_the_old_state() {
    let directory = tempdir().unwrap();
    let database = open(directory.path());
    let mut machine = database.machine();
    apply(&mut *machine, &["CREATE TABLE t (n)"]);
    let valid = bytes(block_on(machine.snapshot()).unwrap()).unwrap();
    apply(&mut *machine, &["INSERT INTO t VALUES (7)"]);
    for invalid in [b"{}", &valid[..50], &valid[..valid.len() - 1], &[&valid[..], &[0]].concat()] {
        block_on(machine.check(Box::pin(Cursor::new(invalid.to_vec())))).unwrap_err();
        restore(&mut *machine, invalid).unwrap_err();
    }
    let mut other_position = valid;
    other_position[24] += 1;
    let error = restore(&mut *machine, &other_position).unwrap_err().to_string();
    assert!(error.ends_with("its position is 1:1, not 1:2"), "{error}");
    assert_eq!(number(&database, "SELECT n FROM t"), 7);
    assert!(!directory.path().join("state.db-new").exists());
}

#[test]
fn restore_ends_earlier_captures() {
    let directory = tempdir().unwrap();
    let mut machine = open(directory.path()).machine();
    let [first, second] = [(); 2].map(|()| block_on(machine.snapshot()).unwrap());
    restore(&mut *machine, &bytes(first).unwrap()).unwrap();
    bytes(second).unwrap_err();
}
