use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::join;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{Link, Sim, SimError};
use crate::runtime::{FileId, FileOp, Files as _, Net as _, OpenMode, Runtime as _};

const MINUTE: Duration = Duration::from_secs(60);

async fn write(files: &super::SimFiles, name: &str, bytes: &'static [u8], sync: bool) {
    let file = files.open(name, OpenMode::Create).await.unwrap();
    let mut ops = vec![FileOp::Write { file, at: 0, parts: vec![bytes.into()] }];
    if sync {
        ops.extend([FileOp::SyncData { file }, FileOp::SyncDir]);
    }
    files.run(ops).await.unwrap();
}

fn echo(seed: u64) -> (u64, Duration) {
    let sim = Sim::new(seed);
    let server = sim.process(1);
    let process = server.clone();
    server.spawn(Box::pin(async move {
        let mut listener = process.listen("one:7").await.unwrap();
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut bytes = [0; 5];
            stream.read_exact(&mut bytes).await.unwrap();
            stream.write_all(&bytes).await.unwrap();
        }
    }));
    let client = sim.process(2);
    let read = sim.run_until(MINUTE, async move {
        client.timer(client.now() + Duration::from_millis(10)).await;
        let mut stream = client.dial("one:7").await.unwrap();
        stream.write_all(b"hello").await.unwrap();
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        bytes
    });
    assert_eq!(read.unwrap(), b"hello");
    (sim.trace_hash(), sim.elapsed())
}

#[test]
fn empty_write_does_not_end_the_stream() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    let received = sim.run_until(MINUTE, async move {
        let mut listener = process.listen("one:7").await.unwrap();
        let mut sender = process.dial("one:7").await.unwrap();
        assert_eq!(sender.write(b"").await.unwrap(), 0);
        sender.write_all(b"hello").await.unwrap();

        let (mut receiver, _) = listener.accept().await.unwrap();
        receiver.read(&mut [0; 5]).await.unwrap()
    });
    assert_ne!(received.unwrap(), 0);
}

#[test]
fn equal_seeds_give_equal_histories() {
    assert_eq!(echo(1), echo(1));
    assert_ne!(echo(1).0, echo(2).0);
}

#[test]
fn deadlock_and_time_limit_are_reported() {
    let sim = Sim::new(1);
    let result = sim.run_until(MINUTE, std::future::pending::<()>());
    assert!(matches!(result, Err(SimError::Deadlock { seed: 1, .. })));
    let process = sim.process(1);
    let result = sim.run_until(MINUTE, async move {
        process.timer(process.now() + 2 * MINUTE).await;
    });
    assert_eq!(result, Err(SimError::TimeLimit { seed: 1, limit: MINUTE }));
}

#[test]
fn timer_can_be_reset_to_earlier_and_later() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    let waited = sim.run_until(MINUTE, async move {
        let start = process.now();
        let mut timer = process.timer(start + Duration::from_secs(30));
        timer.as_mut().reset(start + Duration::from_secs(2));
        timer.as_mut().await;
        let early = process.now() - start;
        timer.as_mut().reset(start + Duration::from_secs(5));
        timer.as_mut().await;
        (early, process.now() - start)
    });
    assert_eq!(waited, Ok((Duration::from_secs(2), Duration::from_secs(5))));
}

#[test]
fn kill_keeps_synced_data_and_may_lose_the_rest() {
    let mut lost = 0;
    for seed in 0..40 {
        let sim = Sim::new(seed);
        let kept = sim.process(1).files("log");
        sim.run_until(MINUTE, async move {
            write(&kept, "synced", b"12345", true).await;
            write(&kept, "not", b"67890", false).await;
        })
        .unwrap();
        sim.kill(1);
        let files = sim.process(1).files("log");
        let (synced, other) = sim
            .run_until(MINUTE, async move {
                let file = files.open("synced", OpenMode::Read).await.unwrap();
                let synced = files.read(file, 0, 100).await.unwrap();
                let other = match files.open("not", OpenMode::Read).await {
                    Ok(file) => files.read(file, 0, 100).await.unwrap(),
                    Err(_) => "".into(),
                };
                (synced, other)
            })
            .unwrap();
        assert_eq!(&synced[..], b"12345");
        lost += u32::from(&other[..] != b"67890");
    }
    assert!((1..40).contains(&lost), "lost in {lost} of 40 runs");
}

#[test]
fn kill_releases_tasks_connections_address_and_lock() {
    let sim = Sim::new(3);
    let server = sim.process(1);
    let process = server.clone();
    let files = server.files("log");
    server.spawn(Box::pin(async move {
        files.lock().await.unwrap();
        let mut listener = process.listen("one:7").await.unwrap();
        let _kept = listener.accept().await.unwrap();
        std::future::pending::<()>().await;
    }));
    sim.run_for(Duration::from_secs(1));
    let client = sim.process(2);
    let mut stream =
        sim.run_until(MINUTE, async move { client.dial("one:7").await }).unwrap().unwrap();
    sim.kill(1);
    let read = sim.run_until(MINUTE, async move { stream.read(&mut [0; 1]).await }).unwrap();
    assert_eq!(read.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    let next = sim.process(1);
    sim.run_until(MINUTE, async move {
        next.files("log").lock().await.unwrap();
        next.listen("one:7").await.unwrap();
    })
    .unwrap();
}

#[test]
fn partition_delays_data_until_it_is_healed() {
    let sim = Sim::new(4);
    let server = sim.process(1);
    let process = server.clone();
    server.spawn(Box::pin(async move {
        let mut listener = process.listen("one:7").await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"x").await.unwrap();
        std::future::pending::<()>().await;
    }));
    sim.run_for(Duration::from_secs(1));
    let client = sim.process(2);
    let dialing = client.clone();
    let mut stream =
        sim.run_until(MINUTE, async move { dialing.dial("one:7").await }).unwrap().unwrap();
    sim.partition(1, 2);
    let other = client.clone();
    let rejected = sim.run_until(MINUTE, async move { other.dial("one:7").await.err() }).unwrap();
    assert_eq!(rejected.unwrap().kind(), std::io::ErrorKind::TimedOut);
    let (other_sim, started) = (sim.clone(), sim.elapsed());
    client.spawn(Box::pin({
        let client = client.clone();
        async move {
            client.timer(client.now() + Duration::from_secs(9)).await;
            other_sim.heal();
        }
    }));
    let read = sim.run_until(MINUTE, async move { stream.read(&mut [0; 1]).await }).unwrap();
    assert_eq!(read.unwrap(), 1);
    assert!(sim.elapsed() - started >= Duration::from_secs(9));
}

#[test]
fn second_lock_of_a_directory_is_rejected() {
    let sim = Sim::new(5);
    let process = sim.process(1);
    let rejected = sim.run_until(MINUTE, async move {
        let first = process.files("log");
        first.lock().await.unwrap();
        let rejected = process.files("log").lock().await.unwrap_err().kind();
        drop(first);
        process.files("log").lock().await.unwrap();
        rejected
    });
    assert_eq!(rejected, Ok(std::io::ErrorKind::WouldBlock));
}

#[test]
fn dropped_run_is_still_executed() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    let read = sim.run_until(MINUTE, async move {
        let file = files.open("log", OpenMode::Create).await.unwrap();
        let mut run = files.run(vec![bytes(file, 0, b"1111")]);
        assert!(run.as_mut().now_or_never().is_none());
        drop(run);
        files.run(vec![bytes(file, 2, b"2222")]).await.unwrap();
        files.read(file, 0, 100).await.unwrap()
    });
    assert_eq!(read.unwrap(), "112222");
}

#[test]
fn runs_are_executed_in_order() {
    for seed in 0..20 {
        let sim = Sim::new(seed);
        let files = sim.process(1).files("log");
        let read = sim.run_until(MINUTE, async move {
            let file = files.open("log", OpenMode::Create).await.unwrap();
            let first = vec![bytes(file, 0, b"1111"), FileOp::SyncDir, bytes(file, 4, b"1111")];
            let second = vec![bytes(file, 2, b"2222")];
            let (first, second) = join(files.run(first), files.run(second)).await;
            first.and(second).unwrap();
            files.read(file, 0, 100).await.unwrap()
        });
        assert_eq!(read.unwrap(), "11222211");
    }
}

fn bytes(file: FileId, at: u64, bytes: &'static [u8]) -> FileOp {
    FileOp::Write { file, at, parts: vec![Bytes::from_static(bytes)] }
}

/// Returns the content of a file of process 1.
fn contents(sim: &Sim, name: &'static str) -> Bytes {
    let files = sim.process(1).files("log");
    sim.run_until(MINUTE, async move {
        let file = files.open(name, OpenMode::Read).await.unwrap();
        files.read(file, 0, 10_000).await.unwrap()
    })
    .unwrap()
}

#[test]
fn truncated_and_extended_file_contains_zeros() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    sim.run_until(MINUTE, async move {
        write(&files, "log", &[7; 2000], true).await;
        let file = files.open("log", OpenMode::Write).await.unwrap();
        let cut = [FileOp::SetLen { file, len: 10 }, FileOp::SetLen { file, len: 2000 }];
        files.run(cut.into()).await.unwrap();
        files.run(vec![FileOp::SyncData { file }]).await.unwrap();
    })
    .unwrap();
    let before = contents(&sim, "log");
    assert_eq!((&before[..10], &before[10..]), (&[7; 10][..], &[0; 1990][..]));
    sim.kill(1);
    assert_eq!(contents(&sim, "log"), before);
}

#[test]
fn crash_loses_unsynced_names_in_any_order() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..60 {
        let sim = Sim::new(seed);
        let files = sim.process(1).files("log");
        sim.run_until(MINUTE, async move {
            write(&files, "a", b"1", true).await;
            write(&files, "b", b"2", true).await;
            let rename = FileOp::Rename { from: "a".into(), to: "c".into() };
            files.run(vec![rename, FileOp::Remove { name: "b".into() }]).await.unwrap();
        })
        .unwrap();
        sim.kill(1);
        let files = sim.process(1).files("log");
        let names = sim.run_until(MINUTE, async move { files.list().await.unwrap() }).unwrap();
        seen.insert(names.into_iter().map(|(name, _)| name).collect::<String>());
    }
    assert_eq!(seen.into_iter().collect::<Vec<_>>(), ["a", "ab", "bc", "c"]);
}

#[test]
fn second_sync_does_not_repair_a_failed_one() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    sim.run_until(MINUTE, async move {
        write(&files, "log", b"1111", true).await;
        let file = files.open("log", OpenMode::Write).await.unwrap();
        files.run(vec![bytes(file, 0, b"2222")]).await.unwrap();
        files.fail_next_sync();
        files.run(vec![FileOp::SyncData { file }]).await.unwrap_err();
        files.run(vec![FileOp::SyncData { file }]).await.unwrap();
    })
    .unwrap();
    assert_eq!(contents(&sim, "log"), "2222");
    sim.kill(1);
    assert_eq!(contents(&sim, "log"), "1111");
}

#[test]
fn full_disk_writes_as_much_as_fits() {
    let sim = Sim::new(1);
    let files = sim.process(1).files("log");
    let full = sim.run_until(MINUTE, async move {
        write(&files, "log", b"1111", true).await;
        files.set_max_bytes(Some(6));
        let file = files.open("log", OpenMode::Write).await.unwrap();
        files.run(vec![bytes(file, 2, b"222222")]).await.unwrap_err().kind()
    });
    assert_eq!(full, Ok(std::io::ErrorKind::StorageFull));
    assert_eq!(contents(&sim, "log"), "112222");
}

#[test]
fn directory_stays_locked_until_pending_runs_end() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    let rejected = sim.run_until(MINUTE, async move {
        let first = process.files("log");
        first.lock().await.unwrap();
        let file = first.open("log", OpenMode::Create).await.unwrap();
        assert!(first.run(vec![bytes(file, 0, b"1")]).now_or_never().is_none());
        drop(first);
        let rejected = process.files("log").lock().await.map_err(|error| error.kind());
        process.timer(process.now() + Duration::from_secs(1)).await;
        process.files("log").lock().await.unwrap();
        rejected
    });
    assert_eq!(rejected, Ok(Err(std::io::ErrorKind::WouldBlock)));
}

#[test]
fn simulation_ends_with_its_last_handle() {
    let token = Arc::new(());
    let sim = Sim::new(1);
    let process = sim.process(1);
    let (inside, held_lock) = (Arc::clone(&process), Arc::clone(&token));
    process.spawn(Box::pin(async move {
        let _listener = inside.listen("one:7").await.unwrap();
        let _stream = inside.dial("one:7").await.unwrap();
        std::future::pending::<()>().await;
        drop(held_lock);
    }));
    sim.run_for(Duration::from_secs(1));
    drop((process, sim.clone()));
    sim.run_for(Duration::from_secs(1));
    assert_eq!(Arc::strong_count(&token), 2, "the simulation continues");
    let state = Arc::downgrade(&sim.state);
    drop(sim);
    assert_eq!(Arc::strong_count(&token), 1);
    assert!(state.upgrade().is_none());
}

#[test]
fn slow_link_delays_data() {
    let sim = Sim::new(5);
    let server = sim.process(1);
    sim.set_link(2, 1, Link { bytes_per_second: 10_000, ..Link::default() });
    let client = sim.process(2);
    let read = sim.run_until(MINUTE, async move {
        let mut listener = server.listen("one:7").await.unwrap();
        let mut stream = client.dial("one:7").await.unwrap();
        let write = async {
            stream.write_all(&[1; 50_000]).await.unwrap();
            stream.close().await.unwrap();
        };
        let began = server.now();
        let read = async {
            let mut bytes = Vec::new();
            listener.accept().await.unwrap().0.read_to_end(&mut bytes).await.unwrap();
            (bytes.len(), server.now() - began)
        };
        join(write, read).await.1
    });
    let (len, duration) = read.unwrap();
    assert_eq!((len, duration.as_secs()), (50_000, 5), "{duration:?}");
}

/// Otherwise, each poll would cause another one, and long runs would never end.
#[test]
fn repeated_polls_of_a_stream_use_one_timer() {
    let sim = Sim::new(5);
    let (server, client) = (sim.process(1), sim.process(2));
    let state = sim.clone();
    let timers = sim.run_until(MINUTE, async move {
        let mut listener = server.listen("one:7").await.unwrap();
        client.dial("one:7").await.unwrap().write_all(&[1; 9]).await.unwrap();
        let mut stream = listener.accept().await.unwrap().0;
        let before = state.lock().timers.len();
        for _ in 0..100 {
            assert!(stream.read(&mut [0; 9]).now_or_never().is_none(), "the data arrives later");
        }
        state.lock().timers.len() - before
    });
    assert_eq!(timers.unwrap(), 1);
}

#[test]
fn descriptor_limit_applies_to_files_and_connections() {
    let sim = Sim::new(5);
    let (server, client) = (sim.process(1), sim.process(2));
    sim.set_max_descriptors(1, 2);
    let files = server.files("log");
    let other_sim = sim.clone();
    let done = sim.run_until(MINUTE, async move {
        let one = files.open("one", OpenMode::Create).await.unwrap();
        files.open("two", OpenMode::Create).await.unwrap();
        let failed = files.open("three", OpenMode::Create).await.unwrap_err();
        assert_eq!(failed.raw_os_error(), Some(if cfg!(windows) { 4 } else { 24 }));
        assert!(crate::runtime::is_out_of_files(&failed));
        let mut listener = server.listen("one:7").await.unwrap();
        let _stream = client.dial("one:7").await.unwrap();
        assert!(listener.accept().await.is_err());
        assert!(server.dial("one:7").await.is_err());
        files.close(one);
        let (accepted, _) = listener.accept().await.unwrap();
        assert_eq!((other_sim.descriptors(1), other_sim.descriptors(2)), (2, 1));
        drop(accepted);
        assert_eq!(other_sim.descriptors(1), 1);
    });
    assert_eq!(done, Ok(()));
    assert_eq!(sim.descriptors_exhausted(), 3);
    sim.kill(1);
    assert_eq!(sim.descriptors(1), 0);
}

#[test]
fn computation_blocks_other_tasks_on_one_thread() {
    for (threads, stops) in [(1, true), (2, false)] {
        let sim = Sim::new(5);
        sim.set_threads(1, threads);
        let process = sim.process(1);
        let computing = process.clone();
        process.spawn(Box::pin(async move {
            computing.compute(Duration::from_millis(500)).await;
        }));
        let (done, result) = futures::channel::oneshot::channel();
        let other = process.clone();
        process.spawn(Box::pin(async move {
            other.timer(other.now() + Duration::from_millis(10)).await;
            done.send(()).unwrap();
        }));
        sim.run_until(MINUTE, result).unwrap().unwrap();
        assert_eq!(sim.elapsed() >= Duration::from_millis(500), stops);
    }
}

#[test]
fn exit_keeps_all_written_data() {
    for seed in 0..20 {
        let sim = Sim::new(seed);
        let files = sim.process(1).files("log");
        sim.run_until(MINUTE, async move { write(&files, "not", b"67890", false).await }).unwrap();
        sim.exit(1);
        assert_eq!(&contents(&sim, "not")[..], b"67890");
    }
}

#[test]
fn copy_of_a_directory_is_durable_and_independent() {
    let sim = Sim::new(1);
    let add = |name: &'static str| {
        let files = sim.process(1).files("data/log");
        sim.run_until(MINUTE, async move { write(&files, name, b"abc", false).await }).unwrap();
    };
    add("early");
    sim.copy_directory(1, "data", "image");
    add("late");
    sim.kill(1);
    let image = sim.process(1).files("image/log");
    let listed = sim.run_until(MINUTE, async move { image.list().await }).unwrap().unwrap();
    assert_eq!(listed, [("early".to_owned(), 3)]);
}

#[test]
#[should_panic(expected = "livelock: process 0 keeps running at 0ns (seed 1)")]
fn task_that_never_waits_fails_the_test() {
    let sim = Sim::new(1);
    sim.lock().polls = super::MAX_POLLS_PER_INSTANT - 1_000;
    let spin = std::future::poll_fn(|cx| {
        cx.waker().wake_by_ref();
        std::task::Poll::<()>::Pending
    });
    let _ = sim.run_until(MINUTE, spin);
}
