//! Readers, stalled copies and other programs on the same file.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
#[cfg(unix)]
use std::time::Duration;

use kontiki::blocking::block_on;
use kontiki_sqlite::{Connection, Database, Error, Options};
use tempfile::tempdir;

use crate::plain::{self, series};
use crate::replica::{Replica, command};
use crate::{apply, execute, number, open};

const MAX_WAL_BYTES: u64 = 1 << 20;
const CREATE: &str = "CREATE TABLE t (n, pad) | INSERT INTO t VALUES (0, '')";
const UPDATE: &str = "UPDATE t SET n = n + 1, pad = printf('%.100000c', char(65 + n % 26))";

fn with_small_wal(directory: &tempfile::TempDir) -> Database {
    let options = Options::new(directory.path().join("state.db")).max_wal_bytes(MAX_WAL_BYTES);
    Database::open_with(options, execute).unwrap()
}

#[test]
fn checkpoints_and_writes_of_another_program_do_not_fail_commands_or_copies() {
    let (directory, is_done) = (tempdir().unwrap(), AtomicBool::new(false));
    let database = open(directory.path());
    let mut machine = database.machine();
    apply(&mut *machine, &[CREATE]);
    thread::scope(|scope| {
        scope.spawn(|| {
            let other = Connection::open(directory.path().join("state.db")).unwrap();
            other.execute_batch("CREATE TABLE _litestream_seq (n)").unwrap();
            let work =
                ["PRAGMA wal_checkpoint(TRUNCATE)", "INSERT INTO _litestream_seq VALUES (1)"];
            // Without its pauses, this connection would keep the others from the lock.
            for sql in
                work.iter().cycle().take(200).take_while(|_| !is_done.load(Ordering::Relaxed))
            {
                let _ = other.execute_batch(sql);
                thread::yield_now();
            }
        });
        for _ in 0..50 {
            apply(&mut *machine, &[UPDATE]);
            let (state, mut bytes) = (block_on(machine.snapshot()).unwrap(), Vec::new());
            block_on(state.write_to(&mut bytes)).unwrap();
            block_on(machine.check(Box::pin(futures::io::Cursor::new(bytes)))).unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(number(&database, "SELECT n FROM t"), 50);
}

#[test]
fn endless_read_is_cancelled_when_the_wal_exceeds_its_limit() {
    let directory = tempdir().unwrap();
    let database = with_small_wal(&directory);
    let mut machine = database.machine();
    apply(&mut *machine, &[CREATE]);
    let (has_begun, begun) = mpsc::channel();
    thread::scope(|scope| {
        let read = scope.spawn(|| {
            database.read(|db| {
                has_begun.send(()).unwrap();
                let endless = format!("{} SELECT count(*) FROM s", series(u64::MAX >> 1));
                db.query_row(&endless, [], |_| Ok(()))
            })
        });
        begun.recv().unwrap();
        while !read.is_finished() {
            apply(&mut *machine, &[UPDATE]);
        }
        assert!(matches!(read.join().unwrap(), Err(Error::Interrupted)));
    });
    for _ in 0..30 {
        apply(&mut *machine, &[UPDATE]);
    }
    assert!(database.wal_bytes() < MAX_WAL_BYTES);
}

#[test]
fn stalled_copy_is_cancelled_when_the_wal_exceeds_its_limit() {
    let directory = tempdir().unwrap();
    let database = with_small_wal(&directory);
    let mut machine = database.machine();
    apply(&mut *machine, &[CREATE]);
    let stalled = block_on(machine.snapshot()).unwrap();
    for _ in 0..100 {
        apply(&mut *machine, &[UPDATE]);
        assert!(database.wal_bytes() < 3 * MAX_WAL_BYTES);
    }
    let error = block_on(stalled.write_to(&mut Vec::new())).unwrap_err();
    assert!(error.to_string().contains("max_wal_bytes"), "{error}");
}

#[test]
fn long_read_keeps_its_state_and_does_not_block_a_restore() {
    let [mut sender, mut receiver] = [(); 2].map(|()| Replica::with_file(""));
    receiver.apply(&[command(0, CREATE)]);
    sender.apply(&[command(0, CREATE), command(0, UPDATE)]);
    let database = receiver.database.clone();
    let seen = database.read(|old| {
        receiver.receive_from(&mut sender);
        assert_eq!(number(&database, "SELECT n FROM t"), 1);
        old.query_row("SELECT n FROM t", [], |row| row.get::<_, i64>(0))
    });
    assert_eq!(seen.unwrap(), 0);
    assert_eq!(receiver.state(), sender.state());
}

#[test]
fn open_connection_of_another_program_sees_the_received_state() {
    let [mut sender, mut receiver] = [(); 2].map(|()| Replica::with_file(""));
    receiver.apply(&[command(0, CREATE)]);
    sender.apply(&[command(0, CREATE), command(0, UPDATE)]);
    let path = receiver.database.read(|db| Ok(db.path().unwrap().to_owned())).unwrap();
    let other = Connection::open(path).unwrap();
    assert_eq!(plain::dump(&other), receiver.state().1);
    receiver.receive_from(&mut sender);
    assert_eq!(plain::dump(&other), sender.state().1);
}

/// Until its first statement, a connection has no lock that would show it.
#[cfg(unix)]
#[test]
fn connection_to_the_replaced_file_cannot_use_the_wal_of_the_new_one() {
    let [mut sender, mut receiver] = [(); 2].map(|()| Replica::with_file(""));
    receiver.apply(&[command(0, CREATE)]);
    sender.apply(&[command(0, CREATE), command(0, UPDATE)]);
    let path = receiver.database.read(|db| Ok(db.path().unwrap().to_owned())).unwrap();
    let late = Connection::open(&path).unwrap();
    late.busy_timeout(Duration::ZERO).unwrap();
    receiver.receive_from(&mut sender);
    for replica in [&mut sender, &mut receiver] {
        replica.apply(&[command(0, UPDATE)]);
    }
    let error = late.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").unwrap_err();
    assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::DatabaseBusy));
    drop(late);
    assert_eq!(receiver.restart().state(), sender.state());
}
