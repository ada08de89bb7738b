//! The programs of the guide that differ from those of earlier releases.

mod back_up_1;
mod changes_1;
mod changes_2;
mod clusters_1;
mod clusters_2;
mod errors_1;
mod existing_program_1;
mod groups_1;
mod leader_election_1;
mod leader_election_3;
mod lost_disks_1;
mod monitoring_1;
mod remove_1;
mod runtimes_1;
mod runtimes_2;
mod security_2;
mod security_3;
mod service_1;
mod sizing_1;
mod state_machines_2;
mod state_machines_3;
mod state_machines_4;
mod testing_1;
mod time_1;
mod transports_1;
mod transports_3;
mod upgrade_1;
mod witness_1;

/// Fails to compile if this enum, which users match completely, gets another variant.
const _: fn(kontiki::Outcome) = |value| match value {
    kontiki::Outcome::Applied | kontiki::Outcome::NotApplied | kontiki::Outcome::Unknown => {}
};

fn main() {}
