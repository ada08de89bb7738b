//! How to use kontiki.
//!
//! Start with the [tutorial](tutorial). The [front page](crate#guide) lists the pages by topic.

/// Includes pages of `docs/guide`. A page defines its links to other pages and to the API with
/// relative paths, which work in the repository. The definitions in `guide/links.md` come first,
/// and replace them. `cargo xtask links` generates that file from the pages.
macro_rules! pages {
    ($($name:ident => $file:literal,)+) => {$(
        #[doc = include_str!("guide/links.md")]
        #[doc = include_str!(concat!("../docs/guide/", $file))]
        pub mod $name {}
    )+};
}

pages! {
    backups => "backups.md",
    choosing => "choosing.md",
    deployment => "deployment.md",
    errors => "errors.md",
    existing_applications => "existing_applications.md",
    failover => "failover.md",
    full_disk => "full_disk.md",
    glossary => "glossary.md",
    groups => "groups.md",
    guarantees => "guarantees.md",
    installation => "installation.md",
    leader_jobs => "leader_jobs.md",
    lost_disks => "lost_disks.md",
    membership => "membership.md",
    migrating => "migrating.md",
    monitoring => "monitoring.md",
    new_cluster => "new_cluster.md",
    operator_api => "../operator-api.md",
    overload => "overload.md",
    own_database => "own_database.md",
    quorum_loss => "quorum_loss.md",
    reads => "reads.md",
    runtimes_and_http => "runtimes_and_http.md",
    security => "security.md",
    sizing => "sizing.md",
    skip_command => "skip_command.md",
    state_machines => "state_machines.md",
    status_and_restarts => "status_and_restarts.md",
    time => "time.md",
    transports => "transports.md",
    troubleshooting => "troubleshooting.md",
    tutorial => "tutorial.md",
    undo_migration => "undo_migration.md",
    upgrades => "upgrades.md",
    witness => "witness.md",
    writes => "writes.md",
}

// `tests/guide` tests the code of these pages, because it runs for seconds, or needs SQLite or the
// simulator.
#[cfg(not(doctest))]
pages! {
    divergence => "divergence.md",
    sqlite => "sqlite.md",
    subscriptions => "subscriptions.md",
    testing => "testing.md",
}
