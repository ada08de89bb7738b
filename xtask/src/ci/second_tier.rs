//! The part of the second tier of tests that fits into the time of CI. The long test suite and the
//! release check run the whole tier.

use crate::steps;

/// Runs the tests, or with `--no-run` only compiles them.
pub(super) fn test(options: &[&str]) -> Result<(), String> {
    let mut arguments = Vec::from(WITHOUT_UNIT_TESTS_OF_LIBRARY);
    arguments.extend(options);

    arguments.push("--");
    for name in LONG_TESTS {
        arguments.extend(["--skip", name]);
    }
    steps::test(&arguments)
}

/// The first tier has nearly all of these tests, and their optimized build is the longest of all.
/// The library keeps its features, so that the other commands use the same build of it.
const WITHOUT_UNIT_TESTS_OF_LIBRARY: [&str; 4] =
    ["--exclude", "kontiki", "--features", "kontiki/slow-tests"];

/// These tests take from seven seconds to two minutes each.
const LONG_TESTS: [&str; 29] = [
    "backup_of_the_state_can_be_restored_on_a_disk_that_has_room_for_it",
    "cluster_is_stable_on_slow_links",
    "data_is_deleted_after_a_wasted_allowance",
    "disk_that_the_wal_has_filled_has_space_again_when_its_reader_ends",
    "full_cluster_deletes_its_data_in_a_cleanup_again_and_again",
    "full_host_opens_a_new_replica_only_when_it_has_space",
    "full_hosts_delete_a_group_that_is_removed_or_moved",
    "full_link_causes_no_unknown_outcome_and_fails_no_read",
    "groups_grow_while_their_leaders_are_spread",
    "impatient_clients_that_retry_do_not_sustain_an_overload",
    "interrupted_restore_of_a_group_is_repeated",
    "large_state_starts_from_its_older_snapshot",
    "leader_balancing_does_not_undo_a_placement",
    "learner_that_an_unsettled_group_needs_stays",
    "log_leaves_space_for_the_next_snapshot",
    "no_change_is_missed_or_repeated",
    "no_outcome_is_unknown_on_any_server",
    "overload_ends_with_its_cause_at_any_server_and_speed",
    "permits_on_all_servers_form_one_cluster_despite_a_power_failure",
    "queue_may_be_longer_than_the_memory_of_a_session",
    "read_fails_instead_of_getting_the_old_schema_if_the_leader_loads_for_long",
    "reads_know_how_long_a_key_still_lasts",
    "runs_with_many_groups_succeed",
    "server_that_could_not_vote_takes_no_place",
    "slightly_slower_server_keeps_up_with_a_long_overload",
    "state_may_be_larger_than_the_volume_of_the_log",
    "state_that_does_not_fit_beside_another_connection_waits_for_its_end",
    "thousand_resets_of_all_connections_cause_no_election",
    "unfinished_restore_does_not_prevent_the_skip",
];

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::LONG_TESTS;
    use crate::steps::output;

    #[test]
    fn each_long_test_exists_once() -> Result<(), String> {
        for name in LONG_TESTS {
            let definition = format!("fn {name}(");
            let arguments = ["grep", "--fixed-strings", &definition, "--", ":/*.rs"];
            let found = output(Command::new("git").args(arguments))?;
            assert_eq!(found.lines().count(), 1, "{name}");
        }
        Ok(())
    }
}
