//! Features for operators, on servers with a past. Each scenario injects a fault, checks how the
//! cluster deals with it, and ends the fault. It runs on nodes, and on hosts with several groups.

use kontiki::runtime::BoxFuture;

#[cfg(feature = "slow-tests")]
mod disks;
mod recovered;
mod servers;
mod stops;
#[cfg(feature = "slow-tests")]
mod volumes;

use self::servers::{Servers, Shape};
use crate::machines::run;

/// Defines a module for each scenario, with one test for nodes and one for hosts.
macro_rules! scenarios {
    ($($module:ident :: $scenario:ident),* $(,)?) => {$(
        mod $scenario {
            use super::{Shape, repeat, $module};

            #[test]
            fn nodes() {
                repeat(Shape::Node, |servers| Box::pin($module::$scenario(servers)));
            }

            #[cfg(feature = "slow-tests")]
            #[test]
            fn hosts() {
                repeat(Shape::Host, |servers| Box::pin($module::$scenario(servers)));
            }
        }
    )*};
}

scenarios! {
    stops::hung_disk_of_an_idle_follower_prevents_a_stop,
    stops::shutdown_completes_pending_commands_and_rejects_new_ones,
}

#[cfg(feature = "slow-tests")]
scenarios! {
    disks::corrupt_segment_is_healed,
    disks::corrupt_snapshot_is_healed,
    disks::full_cluster_rejects_commands_and_serves_reads,
    disks::full_leader_hands_over_and_prevents_a_stop,
    disks::leader_with_a_hung_disk_is_replaced,
    stops::failed_voter_prevents_a_stop,
    stops::isolated_server_is_not_ready,
    stops::leader_must_stay_while_its_followers_are_apart,
    volumes::empty_volumes_form_no_cluster,
    volumes::lost_server_is_replaced,
    volumes::recovery_keeps_the_data_and_skips_positions,
    volumes::server_stops_if_its_directory_vanishes,
    volumes::start_needs_the_mount_and_the_marker,
}

/// Runs a scenario twice, and again under a leader that has restarted. The cluster must recover
/// completely each time, and finally survive a power failure.
fn repeat(shape: Shape, scenario: fn(&mut Servers) -> BoxFuture<'_, ()>) {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let test = |machines| async move {
        let mut servers = Servers::with_past(machines, shape, metrics).await;
        for round in 1..=3 {
            println!("round {round}");
            if round == 3 {
                // The followers remember a process whose clock and counters were further ahead.
                servers.shut_down(1).await;
                servers.start(1).await;
                servers.settle().await;
            }
            scenario(&mut servers).await;
            servers.assert_recovered().await;
        }

        servers.kill_all();
        servers.start_all().await;
        servers.assert_recovered().await;
    };
    metrics::with_local_recorder(&recorder, || run(test));
}
