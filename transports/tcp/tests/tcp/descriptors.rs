//! The transport of a process with few file descriptors.

use kontiki::runtime::Net as _;
use kontiki::transport::Transport as _;

use crate::logs::logged;
use crate::{heartbeat_response, in_sim, pause, peer, probe, two};

/// Members both open and accept connections.
#[test]
fn members_connect_when_descriptors_are_exhausted() {
    in_sim(|sim| async move {
        sim.set_max_descriptors(1, 2);
        let [(one, in_one), (two, in_two)] = two(&sim).await;
        let unknown_host = sim.process(3);
        let silent = (unknown_host.dial("host-1:1").await, unknown_host.dial("host-1:1").await);
        let send_for = async |seconds: u64| {
            for _ in 0..2 * seconds {
                one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
                two.send(&peer(1, "host-1:1"), probe(2, 1, b"x")).unwrap();
                pause(&*sim.process(0), 500).await;
            }
        };

        send_for(10).await;
        assert!(in_one.messages() > 10 && in_two.messages() > 10);
        drop(silent);
    });
}

/// The transport closes other connections to make room, but a leader needs these.
#[test]
fn members_stay_connected_when_descriptors_are_exhausted() {
    in_sim(|sim| async move {
        sim.set_max_descriptors(1, 1);
        let [(one, _), (_two, in_two)] = two(&sim).await;
        let send = || one.send(&peer(2, "host-2:1"), heartbeat_response(1, 2)).unwrap();
        send();
        pause(&*sim.process(0), 100).await;
        let _waiting = sim.process(3).dial("host-1:1").await.unwrap();
        for _ in 0..20 {
            pause(&*sim.process(0), 100).await;
            send();
        }
        pause(&*sim.process(0), 100).await;
        assert_eq!((in_two.messages(), one.stats().counters.connected), (21, 1));
        assert!(sim.descriptors_exhausted() > 10);
    });
}

#[test]
fn failures_to_dial_cause_one_warning_in_ten_seconds() {
    let log = logged(|| {
        in_sim(|sim| async move {
            let [(one, _), _two] = two(&sim).await;
            sim.set_max_descriptors(1, 0);
            for _ in 0..150 {
                one.send(&peer(2, "host-2:1"), heartbeat_response(1, 2)).unwrap();
                pause(&*sim.process(0), 100).await;
            }
        });
    });
    assert_eq!(log.matches("no file descriptors left").count(), 2, "{log}");
}

#[test]
fn failures_to_accept_cause_one_warning_in_ten_seconds() {
    let log = logged(|| {
        in_sim(|sim| async move {
            let _servers = two(&sim).await;
            sim.set_max_descriptors(1, 0);
            let _waiting = sim.process(3).dial("host-1:1").await.unwrap();
            pause(&*sim.process(0), 15_000).await;
        });
    });
    assert_eq!(log.matches("no file descriptors left").count(), 2, "{log}");
}
