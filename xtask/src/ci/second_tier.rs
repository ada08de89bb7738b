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

/// These tests take from ten seconds to two minutes each.
const LONG_TESTS: [&str; 14] = [
    "cluster_is_stable_on_slow_links",
    "data_is_deleted_after_a_wasted_allowance",
    "full_cluster_deletes_its_data_in_a_cleanup_again_and_again",
    "full_hosts_delete_a_group_that_is_removed_or_moved",
    "groups_grow_while_their_leaders_are_spread",
    "interrupted_restore_of_a_group_is_repeated",
    "no_change_is_missed_or_repeated",
    "no_outcome_is_unknown_on_any_server",
    "overload_ends_with_its_cause_at_any_server_and_speed",
    "queue_may_be_longer_than_the_memory_of_a_session",
    "reads_know_how_long_a_key_still_lasts",
    "runs_with_many_groups_succeed",
    "slightly_slower_server_keeps_up_with_a_long_overload",
    "state_may_be_larger_than_the_volume_of_the_log",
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
