//! The faults of the simulated runtime have an effect. Otherwise, simulations would still pass.

use futures::FutureExt as _;
use futures::future::join;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::sim::Sim;
use kontiki::runtime::{Net as _, Runtime as _};

use crate::machines::{SECOND, run};

#[test]
fn one_bit_flips_and_a_file_is_lost() {
    run(|machines| async move {
        machines.write_files(1, "data", vec![("file".to_owned(), vec![0; 100])]).await;
        let files = machines.sim.process(1).files("data");

        assert!(!files.flip_bit("other"));
        assert!(files.flip_bit("file"));
        let content = files.content("file").unwrap();
        assert_eq!(content.into_iter().map(u8::count_ones).sum::<u32>(), 1);

        assert!(files.lose_file());
        assert_eq!(files.content("file"), None);
        assert!(!files.lose_file());
    });
}

#[test]
fn misplaced_sector_changes_a_file() {
    run(|machines| async move {
        let content = Vec::from_iter((0..=250).cycle().take(16 << 10));
        machines.write_files(1, "data", vec![("file".to_owned(), content.clone())]).await;
        let files = machines.sim.process(1).files("data");

        // The random source may be the target itself.
        assert!((0..20).any(|_| files.misplace_sector()));
        assert_ne!(files.content("file").unwrap(), content);
    });
}

#[test]
fn clock_drifts() {
    run(|machines| async move {
        let process = machines.sim.process(1);
        let began = process.now();

        machines.sim.set_drift(1, 550_000);
        machines.pause(10 * SECOND).await;
        assert_eq!((process.now() - began).as_secs(), 15);
    });
}

#[test]
fn traffic_resumes_only_in_the_reconnected_direction() {
    run(|machines| async move {
        let sim = &machines.sim;
        let client = sim.process(1);
        let mut listener = sim.process(2).listen("server:1").await.unwrap();
        let (dialed, accepted) = join(client.dial("server:1"), listener.accept()).await;
        let mut dialed = dialed.unwrap();
        let (mut accepted, _) = accepted.unwrap();

        sim.partition(1, 2);
        sim.reconnect(1, 2);
        dialed.write_all(b"x").await.unwrap();
        accepted.write_all(b"x").await.unwrap();
        machines.pause(SECOND).await;

        accepted.read_exact(&mut [0]).await.unwrap();
        assert!(dialed.read(&mut [0]).now_or_never().is_none());
    });
}

#[test]
fn killed_process_is_not_running_but_its_successor_is() {
    let sim = Sim::new(1);
    let killed = sim.process(1);
    sim.kill(1);

    assert!(!killed.is_running());
    assert!(sim.process(1).is_running());
}

#[test]
fn trace_hash_covers_recorded_events() {
    let hash_after = |number| {
        let sim = Sim::new(1);
        sim.record_event("write", &[number]);
        sim.trace_hash()
    };

    assert_eq!(hash_after(1), hash_after(1));
    assert_ne!(hash_after(1), hash_after(2));
}
