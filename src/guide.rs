//! How to use kontiki, one page for each task.
//!
//! Start with the [tutorial](service). The [front page](crate#guide) lists the pages by topic.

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
    choosing => "choosing.md",
    clusters => "clusters.md",
    errors => "errors.md",
    existing_program => "existing_program.md",
    failover => "failover.md",
    faq => "faq.md",
    from_hashicorp_raft => "from_hashicorp_raft.md",
    from_openraft => "from_openraft.md",
    glossary => "glossary.md",
    groups => "groups.md",
    guarantees => "guarantees.md",
    installation => "installation.md",
    known_issues => "known_issues.md",
    leader_election => "leader_election.md",
    lost_disks => "lost_disks.md",
    monitoring => "monitoring.md",
    operating => "operating.md",
    operator_api => "../operator-api.md",
    overload => "overload.md",
    own_database => "own_database.md",
    production => "production.md",
    reads => "reads.md",
    runtimes => "runtimes.md",
    security => "security.md",
    service => "service.md",
    sizing => "sizing.md",
    smol => "smol.md",
    stack => "stack.md",
    state_machines => "state_machines.md",
    time => "time.md",
    transports => "transports.md",
    troubleshooting => "troubleshooting.md",
    write_transport => "write_transport.md",
    writes => "writes.md",
    witness => "witness.md",
}

// `tests/guide` tests the code of these pages, because it runs for seconds, or needs SQLite or the
// simulator.
#[cfg(not(doctest))]
pages! {
    changes => "changes.md",
    databases => "databases.md",
    divergence => "divergence.md",
    simulator => "simulator.md",
    testing => "testing.md",
}

/// The tasks of operators, one page for each.
pub mod tasks {
    pages! {
        add_server => "tasks/add.md",
        back_up => "tasks/back_up.md",
        full_disk => "tasks/full_disk.md",
        move_server => "tasks/move.md",
        recover => "tasks/recover.md",
        remove_server => "tasks/remove.md",
        replace_server => "tasks/replace.md",
        restore => "tasks/restore.md",
        skip_command => "tasks/skip_command.md",
        undo_migration => "tasks/undo_migration.md",
        upgrade => "tasks/upgrade.md",
    }
}
