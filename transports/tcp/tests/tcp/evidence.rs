//! Which failures are evidence that the process of a peer has ended.

use kontiki::GroupId;
use kontiki::runtime::sim::Sim;
use kontiki::transport::Transport as _;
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
