//! Tests of the public API. Each test runs on the executors of smol, async-std and tokio with the
//! clock of `TestRuntime`, and in the simulator, where it also runs over the transport of the
//! example `custom_transport`. Some tests also run over HTTP and QUIC.

// Some helpers have users only in the second tier.
#![cfg_attr(not(feature = "slow-tests"), allow(dead_code, unused_imports, unused_macros))]

#[path = "../../examples/custom_transport/local_network.rs"]
mod local_network;
#[cfg(unix)]
#[path = "../../examples/custom_transport/unix_sockets.rs"]
mod unix_sockets;

#[cfg(feature = "slow-tests")]
mod application_errors;
#[cfg(feature = "slow-tests")]
mod autopilot;
mod backups;
mod batches;
#[cfg(feature = "slow-tests")]
mod brokers;
mod builder;
#[path = "../../cli/src/certificates.rs"]
mod certificates;
mod changes;
#[cfg(feature = "slow-tests")]
mod changes_under_faults;
mod client_sessions;
mod companions;
mod databases;
mod disk_faults;
mod disks;
mod divergence;
mod drains;
#[cfg(feature = "slow-tests")]
mod dropped_calls;
mod events;
mod existing_types;
#[cfg(feature = "slow-tests")]
mod failing_transports;
mod failover;
#[cfg(unix)]
mod file_modes;
mod first_activation;
mod first_leader;
mod forgotten_needs;
mod formation;
mod formats;
mod harness;
mod hosts;
mod joining;
mod key_values;
mod leadership;
mod lifecycle;
mod like_real;
mod logs;
mod lost_disks;
mod machines;
#[cfg(feature = "slow-tests")]
mod may_stop;
mod membership;
mod metrics;
mod mixed_runtimes;
mod network;
mod old_images;
mod operations;
mod options;
mod overload;
mod peer_port;
mod proposals;
mod reads;
#[cfg(feature = "slow-tests")]
mod recovered_server;
mod recovery;
#[cfg(feature = "slow-tests")]
mod restorations;
mod run_until;
#[cfg(feature = "slow-tests")]
mod scenarios;
mod secrets;
mod server_options;
mod sessions;
mod settings;
#[cfg(feature = "slow-tests")]
mod silence;
mod simulated_faults;
#[cfg(feature = "slow-tests")]
mod simultaneous_calls;
#[cfg(feature = "slow-tests")]
mod slow_readers;
mod snapshot_transfers;
mod snapshots;
mod sockets;
mod stored_fields;
mod stores;
mod targets;
mod tasks;
mod time;
mod units;
mod upgrades;
mod witness;

/// Defines a `#[test]` function for each test, which runs it with a function of the harness.
macro_rules! tests {
    ($run:ident: $($module:ident :: $test:ident),* $(,)?) => {
        $(#[test]
        fn $test() {
            crate::harness::$run(|cluster| Box::pin(crate::$module::$test(cluster)));
        })*
    };
}

/// Defines a module with these tests for each runtime.
macro_rules! on_every_runtime {
    ($($tests:tt)*) => {
        mod smol { tests!(on_smol: $($tests)*); }
        #[cfg(feature = "slow-tests")]
        mod async_std { tests!(on_async_std: $($tests)*); }
        mod tokio { tests!(on_tokio: $($tests)*); }
        #[cfg(feature = "slow-tests")]
        mod sim { tests!(on_sim: $($tests)*); }
        #[cfg(feature = "slow-tests")]
        mod custom_transport { tests!(on_custom_transport: $($tests)*); }
    };
}

#[cfg(feature = "slow-tests")]
mod tcp {
    tests! {
        on_tcp:
        autopilot::server_that_was_shut_down_has_more_time,
        membership::removed_server_rejects_requests,
        membership::idle_learner_detects_its_removal,
    }
}

mod simulated {
    tests! {
        on_sim:
        backups::backup_creates_a_new_cluster,
        backups::copied_snapshot_is_not_ignored,
        backups::snapshot_is_taken_on_demand,
        backups::backup_continues_with_a_newer_snapshot,
        backups::backup_does_not_wait_for_a_transfer,
        backups::backup_contains_acknowledged_commands,
        backups::failed_restoration_of_a_backup_can_be_repeated,
        batches::commands_in_one_entry_count_for_the_lag,
        batches::commands_in_one_entry_count_for_the_next_snapshot,
        batches::commands_of_one_entry_have_their_own_positions,
        batches::held_version_permits_the_previous_release,
        batches::positions_increase_in_a_restored_cluster,
        batches::state_on_disk_can_end_within_an_entry,
        changes::callers_do_not_wait_for_a_server_that_has_left,
        changes::installed_snapshot_is_a_change,
        changes::panic_of_a_condition_affects_only_its_caller,
        changes::restored_backup_is_a_change,
        changes::wait_ends_at_its_timeout,
        client_sessions::expired_session_is_reported,
        client_sessions::rejected_command_takes_no_number,
        client_sessions::session_continues_at_another_server,
        client_sessions::unresolved_command_is_repeated_first,
        events::event_stream_ends_with_the_node,
        events::events_contain_the_reasons_of_leader_changes,
        events::slow_reader_misses_old_events,
        events::event_wakes_its_reader,
        formation::cluster_id_depends_on_the_secret,
        formation::joining_server_forms_no_cluster,
        formation::founder_with_long_metadata_is_rejected,
        joining::joining_server_displaces_no_healthy_one,
        joining::server_can_join_during_an_election,
        joining::replaced_join_secret_is_required,
        joining::displaced_learner_may_join_again,
        leadership::failed_server_is_no_successor,
        leadership::second_shutdown_keeps_the_transfer,
        leadership::shutdown_during_a_transfer_leaves_a_leader,
        leadership::leader_task_starts_again_in_each_term,
        lifecycle::removed_server_is_not_awaited,
        membership::exchanged_servers_correct_their_entries,
        membership::failed_learner_is_not_promoted,
        membership::new_leader_accepts_a_safe_change,
        recovery::joint_configuration_is_left,
        recovery::leader_prevents_a_recovery,
        recovery::skipped_command_stops_no_server,
        recovery::unknown_leader_prevents_a_recovery,
        recovery::survivor_forms_a_new_cluster,
        recovery::leader_elected_later_prevents_a_recovery,
        sessions::clients_receive_their_own_responses,
        sessions::commands_of_sessions_are_proposed_separately,
        sessions::invalid_command_of_a_session_is_rejected,
        sessions::one_session_replaces_an_expired_one,
        sessions::repeated_command_supersedes_no_other_one,
        sessions::number_zero_is_rejected,
        sessions::leader_changes_do_not_expire_sessions,
        sessions::backup_contains_the_sessions,
        sessions::command_of_a_replaced_session_is_not_repeated,
        sessions::state_machine_on_disk_supports_sessions,
        sessions::unused_session_expires,
        settings::settings_may_depend_on_the_status,
        snapshots::shorter_snapshot_interval_takes_effect_at_once,
        snapshots::broken_snapshot_store_stops_no_cluster,
        snapshots::check_of_snapshots_can_be_switched_off,
        snapshots::entries_before_a_restart_count_for_the_next_snapshot,
        snapshots::long_state_is_saved_in_files,
        snapshots::restart_keeps_the_earlier_snapshots,
        snapshots::snapshot_is_retried_when_the_store_works,
        snapshots::node_starts_from_the_snapshot_before_a_damaged_one,
        snapshots::state_on_disk_is_replaced_after_a_failed_restoration,
        upgrades::backup_of_a_newer_release_replaces_no_state,
        upgrades::old_release_does_not_start_from_a_newer_backup,
        upgrades::new_cluster_supports_its_version_at_once,
        upgrades::old_release_cannot_join,
        upgrades::old_release_stops_before_it_receives_new_commands,
        upgrades::old_release_works_until_the_version_rises,
        upgrades::version_rises_after_the_last_upgrade,
    }

    #[cfg(feature = "slow-tests")]
    tests! {
        on_sim:
        application_errors::command_is_rejected_if_no_server_could_decode_it,
        application_errors::command_that_panics_is_named,
        application_errors::full_log_rejects_commands_until_a_snapshot_succeeds,
        application_errors::hanging_command_costs_the_leadership,
        application_errors::leader_stays_if_all_servers_hang,
        application_errors::request_inside_apply_returns_an_error,
        application_errors::response_that_cannot_be_encoded_stops_no_server,
        application_errors::unreadable_state_is_noticed_after_the_first_command,
        autopilot::former_leader_gives_failed_servers_time,
        autopilot::leader_that_was_shut_down_has_more_time,
        autopilot::learner_becomes_a_voter_after_the_stabilization_time,
        autopilot::new_leader_knows_which_servers_are_healthy,
        autopilot::restarting_server_is_not_removed,
        autopilot::server_in_the_same_zone_replaces_a_failed_voter,
        autopilot::server_that_was_shut_down_has_more_time,
        autopilot::autopilot_changes_no_earlier_removal,
        autopilot::low_contact_threshold_prevents_no_promotion,
        autopilot::permanent_learner_replaces_no_failed_voter,
        autopilot::new_leader_gives_a_stopped_server_more_time,
        disks::long_command_on_a_slow_disk_costs_no_leadership,
        proposals::command_in_a_replaced_log_is_not_superseded,
        proposals::command_in_a_snapshot_is_not_superseded,
        proposals::lasting_loss_of_the_leader_is_reported,
        reads::failed_read_does_not_renew_the_state,
        reads::lost_read_is_repeated,
        reads::isolated_learner_notices_the_loss,
        reads::removed_server_rejects_local_reads,
        reads::age_of_a_state_includes_the_read,
        reads::promises_of_earlier_rounds_grant_no_lease,
        reads::shortest_promise_limits_a_lease,
        restorations::abandoned_restoration_ends,
        restorations::server_removed_during_a_restoration_refuses_snapshots,
        restorations::backup_of_another_application_is_rejected,
        restorations::interrupted_restoration_has_no_effect,
        restorations::lost_restoration_ends_with_the_leadership,
        restorations::restored_state_replaces_that_of_all_servers,
        restorations::simultaneous_restorations_are_not_mixed,
        restorations::slow_backup_is_restored,
        restorations::commands_continue_after_a_failed_restoration,
        restorations::earlier_restoration_does_not_affect_a_later_one,
        restorations::restoration_survives_the_loss_of_a_leader,
        restorations::snapshot_replaces_a_missed_restoration,
        restorations::second_restoration_allows_no_commands,
        restorations::dead_restoration_does_not_end_the_current_one,
        restorations::ended_restoration_checks_no_other_one,
        restorations::failed_restoration_does_not_end_another_one,
        restorations::preferred_server_leads_after_a_restoration,
        restorations::restoration_continues_under_a_former_leader,
        snapshot_transfers::snapshot_rate_can_be_limited_later,
        snapshot_transfers::interrupted_transfer_is_not_replaced,
        snapshot_transfers::snapshots_limit_the_log_during_a_transfer,
        snapshot_transfers::transfer_continues_only_after_equal_bytes,
        snapshot_transfers::transfers_share_one_rate,
        snapshot_transfers::interrupted_snapshot_transfer_continues,
        snapshot_transfers::snapshot_transfer_ends_with_the_leadership,
        snapshot_transfers::snapshot_transfer_is_limited_and_reported,
        targets::preferred_server_that_fails_leads_rarely,
        targets::target_replaces_the_voter_of_a_zone,
        targets::target_waits_for_a_failed_server,
        units::call_with_an_invalid_command_has_no_effect,
        units::later_command_is_not_applied_alone,
        units::position_is_returned_with_the_response,
        units::units_survive_a_leader_failure,
    }
}

/// Runs the most important tests over a transport on the real sockets of a runtime.
macro_rules! over_sockets {
    ($($run:ident),*) => {
        $(mod $run {
            tests! {
                $run:
                leadership::leadership_is_transferred_to_the_target,
                leadership::lost_leader_is_replaced,
                lifecycle::restart_preserves_all_state,
                membership::joining_server_becomes_a_voter,
                proposals::any_server_accepts_commands,
                reads::read_sees_all_acknowledged_writes,
                snapshot_transfers::lagging_server_catches_up_from_a_snapshot,
            }
        })*
    };
}

over_sockets!(quic_on_tokio);
#[cfg(feature = "slow-tests")]
over_sockets!(http_on_async_std, http_on_smol, http_on_tokio, quic_on_smol);

on_every_runtime! {
    changes::callers_wait_for_a_state,
    changes::subscribers_receive_all_events_in_order,
    disks::leader_with_stalled_disk_is_replaced,
    joining::join_policy_restricts_joining,
    joining::learner_joins_as_learner,
    joining::server_added_as_learner_stays_learner,
    leadership::lost_leader_is_replaced,
    leadership::leadership_is_transferred_to_the_target,
    leadership::leader_transfers_leadership_at_shutdown,
    leadership::task_runs_only_on_the_leader,
    leadership::transfer_succeeds_right_after_membership_change,
    leadership::transfer_to_unsuitable_target_fails,
    lifecycle::bootstrap_requires_valid_members_and_empty_stores,
    lifecycle::restart_preserves_all_state,
    lifecycle::requests_after_shutdown_return_stopped,
    lifecycle::shutdown_ends_pending_requests,
    lifecycle::node_shuts_down_when_last_handle_is_dropped,
    lifecycle::failed_log_write_stops_the_node,
    lifecycle::state_machine_error_stops_the_node,
    lifecycle::state_machine_panic_stops_only_the_node,
    lifecycle::ready_explains_why_a_node_is_not_ready,
    membership::joining_server_becomes_a_voter,
    membership::server_joins_over_an_unreliable_network,
    membership::removed_id_cannot_be_added_again,
    membership::removed_server_rejects_requests,
    membership::lagging_server_is_not_reported_as_removed,
    membership::idle_learner_detects_its_removal,
    membership::wiped_server_needs_a_new_id,
    membership::leader_transfers_leadership_before_removal,
    membership::change_based_on_old_membership_is_rejected,
    membership::replacement_is_one_membership_change,
    membership::leader_transfers_leadership_before_replacement,
    membership::isolated_leader_does_not_report_not_found,
    membership::uninformed_server_follows_a_moved_leader,
    membership::server_updates_its_own_entry,
    membership::join_fails_if_no_server_responds,
    proposals::any_server_accepts_commands,
    proposals::concurrent_commands_are_each_applied_once,
    proposals::duplicate_reordered_requests_are_applied_once,
    proposals::oversized_command_is_rejected,
    proposals::outcome_is_unknown_without_a_quorum,
    proposals::command_is_rejected_without_a_leader,
    proposals::command_over_pending_limit_is_rejected,
    reads::read_sees_all_acknowledged_writes,
    reads::isolated_leader_confirms_no_reads,
    reads::lease_ends_before_another_leader_is_elected,
    reads::outdated_server_serves_only_permitted_reads,
    sessions::command_survives_a_leader_failure,
    sessions::repeated_command_is_applied_once,
    settings::invalid_config_is_rejected,
    settings::settings_can_be_changed_while_a_node_runs,
    snapshot_transfers::lagging_server_catches_up_from_a_snapshot,
    snapshot_transfers::lagging_server_catches_up_from_the_log,
    snapshots::restart_loads_the_last_snapshot,
    targets::change_must_keep_a_reachable_majority,
    targets::forced_change_may_lose_the_majority,
    targets::target_can_be_cancelled,
    targets::target_changes_roles,
    targets::target_replaces_all_servers,
    targets::voter_with_a_higher_priority_leads,
    units::commands_of_a_call_are_applied_in_order,
}
