//! A thread of the application holds the state for a long time.

use std::sync::mpsc;
use std::thread;

use futures::future::join;

use crate::harness::Journal;
use crate::machines::{SECOND, leader, run};

/// All servers run on the thread of the simulation, so a blocking wait would never end.
#[test]
fn slow_reader_delays_commands_but_not_the_heartbeats() {
    run(|machines| async move {
        let nodes = machines.three::<Journal>().await;
        let node = &nodes[leader(&nodes) as usize - 1];
        let term = node.status().term;

        let (began, begins) = mpsc::channel();
        let (end, ends) = mpsc::channel();
        let reader = node.clone();
        let reading = thread::Builder::new().spawn(move || {
            reader.read_stale(|_| {
                began.send(()).unwrap();
                ends.recv().unwrap()
            })
        });
        begins.recv().unwrap();

        let end_read = async {
            machines.pause(5 * SECOND / 2).await;
            end.send(()).unwrap();
            reading.unwrap().join().unwrap()
        };
        let (result, ()) = join(node.propose(&"x".to_owned()), end_read).await;
        result.unwrap();
        assert!(nodes.iter().all(|node| node.status().term == term));
    });
}
