//! Clients offer more than the network can carry.

use futures::future::join;
use kontiki::Config;
use kontiki::runtime::sim::{Link, Sim};

use super::{CLIENTS, Clients, MS, SECOND, Servers, Slow};
use crate::harness::Cluster;
use crate::network::TestNetwork;

/// All servers share one link, which carries each command two or three times.
fn run<F>(test: impl FnOnce(Cluster) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let sim = Sim::new(1);
    let mut link = Link::default();
    link.bytes_per_second = 200_000;
    sim.set_link(0, 0, link);

    let mut cluster = Cluster::new(sim.process(0), TestNetwork::tcp(sim.process(0)));
    cluster.config = Config::default();
    cluster.config.max_append_bytes = 16_000;
    sim.run_until(3_600 * SECOND, test(cluster)).unwrap();
}

#[test]
fn full_link_causes_no_unknown_outcome_and_fails_no_read() {
    for servers in [&[0][..], &[1], &[0, 1, 2]] {
        run(|cluster| async move {
            let clients = Clients { cost: 40 * MS, bytes: 2_000, load: 5.0, servers, ..CLIENTS };
            let servers = Servers::start(cluster).await;
            let read = async {
                for raft in servers.rafts.iter().cycle().take(9) {
                    servers.cluster.pause(1_000).await;
                    raft.ensure_linearizable().await.unwrap();
                }
            };
            let (spike, ()) = join(servers.offer(clients, 40), read).await;

            let normal = Clients { load: 0.5, ..clients };
            servers.offer(normal, 10).await;
            let after = servers.offer(normal, 5).await.now();
            assert!(after.failures() == 0 && after.slowest < 200 * MS, "{after:?}");

            let spike = spike.now();
            assert!(spike.other_errors.is_empty() && spike.successes() > 1_000, "{spike:?}");
        });
    }
}

/// The link needs about 30 ms for each command, so the state machine is busy most of the time.
#[test]
fn busy_state_machine_does_not_hide_a_full_link() {
    for command_cost in [14 * MS, 18 * MS, 22 * MS] {
        run(|cluster| async move {
            let slow_down = |_, machine: &mut Slow| machine.command_cost = command_cost;
            let servers = Servers::start_with(cluster, slow_down).await;
            let normal = Clients { cost: 40 * MS, bytes: 2_000, load: 1.0, ..CLIENTS };
            servers.offer(normal, 10).await;

            let spike = servers.offer(Clients { load: 5.0, ..normal }, 20).await;
            servers.cluster.pause(10_000).await;

            let spike = spike.now();
            assert!(spike.other_errors.is_empty() && spike.successes() > 600, "{spike:?}");
        });
    }
}

#[test]
fn impatient_clients_that_retry_do_not_keep_a_link_full() {
    run(|cluster| async move {
        let servers = Servers::start(cluster).await;
        let clients =
            Clients { cost: 40 * MS, bytes: 2_000, patience: 2 * SECOND, attempts: 6, ..CLIENTS };
        servers.offer(clients, 20).await;

        let normal = Clients { load: 0.6, ..clients };
        servers.offer(normal, 15).await;
        let after = servers.offer(normal, 5).await.now();
        assert!(after.failures() == 0 && after.slowest < 200 * MS, "{after:?}");
    });
}
