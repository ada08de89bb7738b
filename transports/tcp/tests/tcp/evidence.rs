//! Which failures are evidence that the process of a peer has ended, or its machine has vanished.

use std::time::Duration;

use futures::future::{join, join_all};
use kontiki::GroupId;
use kontiki::runtime::sim::{Link, Sim};
use kontiki::transport::{MachineState, Transport as _};
use kontiki_transport_tcp::TcpTransport;

use crate::{FakeInbox, heartbeat_response, in_sim, pause, peer, two};

async fn send_for(sim: &Sim, transport: &TcpTransport, seconds: u64) {
    for _ in 0..10 * seconds {
        transport.send(&peer(2, "host-2:1"), heartbeat_response(1, 2)).unwrap();
        pause(&*sim.process(1), 100).await;
    }
}

fn reports(inbox: &FakeInbox) -> usize {
    inbox.received.lock().unwrap().gone.len()
}

#[test]
fn crash_is_reported_without_a_message_and_only_for_a_moment() {
    in_sim(|sim| async move {
        let [(one, inbox), _two] = two(&sim).await;
        send_for(&sim, &one, 1).await;
        sim.kill(2);
        pause(&*sim.process(1), 10).await;
        assert_eq!(inbox.received.lock().unwrap().gone[0], 2.into());
        send_for(&sim, &one, 30).await;
        assert_eq!(reports(&inbox), 8);
    });
}

#[test]
fn timeouts_failed_handshakes_and_own_closes_are_no_evidence() {
    for failure in ["timeout", "handshake", "own close"] {
        in_sim(|sim| async move {
            let [(one, inbox), (other, _)] = two(&sim).await;
            send_for(&sim, &one, 1).await;
            match failure {
                "timeout" => sim.pause(2),
                "handshake" => other.detach(GroupId(0)).await,
                _ => {
                    one.disconnect(GroupId(0), 2.into());
                    sim.kill(2);
                }
            }
            send_for(&sim, &one, 30).await;
            assert!(inbox.unreachable() > 2 && reports(&inbox) == 0, "{failure}");
        });
    }
}

const PATIENCE: Duration = Duration::from_millis(100);

async fn has_vanished(transport: &TcpTransport) -> bool {
    transport.test_machine(&peer(2, "host-2:1"), PATIENCE).await == MachineState::Vanished
}

#[test]
fn silent_machine_is_noticed_without_a_lookup() {
    in_sim(|sim| async move {
        let [(one, _), _two] = two(&sim).await;
        send_for(&sim, &one, 1).await;
        sim.fail_lookups(true);
        assert!(!has_vanished(&one).await);

        send_for(&sim, &one, 1).await;
        sim.partition(1, 2);
        let began = sim.elapsed();
        assert!(has_vanished(&one).await);
        assert!((PATIENCE..PATIENCE * 11 / 10).contains(&(sim.elapsed() - began)));
    });
}

#[test]
fn all_tests_of_a_frozen_process_leave_one_connection_in_its_queue() {
    in_sim(|sim| async move {
        let [(one, _), (other, _)] = two(&sim).await;
        send_for(&sim, &one, 1).await;
        let connections = sim.connections(2);
        sim.pause(2);
        for _ in 0..20 {
            assert_eq!(join_all((0..10).map(|_| has_vanished(&one))).await, [false; 10]);
            pause(&*sim.process(1), 200).await;
        }
        assert_eq!(sim.connections(2), connections + 1);

        sim.resume(2);
        send_for(&sim, &one, 1).await;
        assert_eq!(sim.connections(2), connections);
        assert!(other.stats().rejections.is_empty());
    });
}

#[test]
fn test_follows_the_round_trip() {
    in_sim(|sim| async move {
        sim.set_link(1, 2, Link { latency: 2 * PATIENCE..3 * PATIENCE, ..Link::default() });
        let [(one, _), _two] = two(&sim).await;
        send_for(&sim, &one, 3).await;
        assert!(!has_vanished(&one).await);
    });
}

#[test]
fn one_short_outage_does_not_slow_the_test_down() {
    in_sim(|sim| async move {
        let [(one, _), _two] = two(&sim).await;
        send_for(&sim, &one, 3).await;
        sim.pause(2);
        send_for(&sim, &one, 3).await;
        sim.resume(2);
        send_for(&sim, &one, 3).await;

        sim.partition(1, 2);
        let began = sim.elapsed();
        assert!(has_vanished(&one).await);
        assert!(sim.elapsed() - began < 3 * PATIENCE);
    });
}

#[test]
fn lost_attempts_are_repeated() {
    in_sim(|sim| async move {
        let [(one, _), _two] = two(&sim).await;
        send_for(&sim, &one, 1).await;
        sim.partition(1, 2);
        let heal = async {
            pause(&*sim.process(1), 65).await;
            sim.heal();
        };
        assert!(!join(has_vanished(&one), heal).await.0);
    });
}

#[test]
fn lack_of_descriptors_is_no_evidence() {
    in_sim(|sim| async move {
        let [(one, _), _two] = two(&sim).await;
        send_for(&sim, &one, 1).await;
        sim.set_max_descriptors(1, 0);
        assert!(!has_vanished(&one).await);
    });
}

#[test]
fn machine_that_still_sends_has_not_vanished() {
    in_sim(|sim| async move {
        let [(one, _), (other, _)] = two(&sim).await;
        send_for(&sim, &one, 1).await;
        sim.lose_packets_to("host-2", true);
        other.send(&peer(1, "host-1:1"), heartbeat_response(2, 1)).unwrap();
        assert!(!has_vanished(&one).await);
    });
}
