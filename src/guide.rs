//! How to use kontiki, one page for each task.
//!
//! Start with [`service`]. Every page has programs that run.
//!
//! - To use the state: [`writes`], [`reads`], [`changes`] (waiting and events), and [`errors`].
//! - To write your own parts: [`state_machines`], [`testing`], [`runtimes`] and [`transports`].
//! - To operate a cluster: [`clusters`], [`production`] and [`tasks`].
//! - To divide data that is too much for one group: [`groups`].
//! - To migrate: [`from_openraft`] and [`from_hashicorp_raft`].

#[doc = include_str!("../docs/guide/service.md")]
pub mod service {}

#[doc = include_str!("../docs/guide/clusters.md")]
pub mod clusters {}

#[doc = include_str!("../docs/guide/reads.md")]
pub mod reads {}

#[doc = include_str!("../docs/guide/writes.md")]
pub mod writes {}

#[doc = include_str!("../docs/guide/changes.md")]
pub mod changes {}

#[doc = include_str!("../docs/guide/errors.md")]
pub mod errors {}

#[doc = include_str!("../docs/guide/state_machines.md")]
pub mod state_machines {}

#[doc = include_str!("../docs/guide/production.md")]
pub mod production {}

/// The tasks of operators, one page for each.
pub mod tasks {
    #[doc = include_str!("../docs/guide/tasks/add.md")]
    pub mod add_server {}

    #[doc = include_str!("../docs/guide/tasks/replace.md")]
    pub mod replace_server {}

    #[doc = include_str!("../docs/guide/tasks/move.md")]
    pub mod move_server {}

    #[doc = include_str!("../docs/guide/tasks/remove.md")]
    pub mod remove_server {}

    #[doc = include_str!("../docs/guide/tasks/back_up.md")]
    pub mod back_up {}

    #[doc = include_str!("../docs/guide/tasks/restore.md")]
    pub mod restore {}

    #[doc = include_str!("../docs/guide/tasks/recover.md")]
    pub mod recover {}

    #[doc = include_str!("../docs/guide/tasks/skip_command.md")]
    pub mod skip_command {}

    #[doc = include_str!("../docs/guide/tasks/upgrade.md")]
    pub mod upgrade {}
}

#[doc = include_str!("../docs/guide/groups.md")]
pub mod groups {}

#[doc = include_str!("../docs/guide/testing.md")]
pub mod testing {}

#[doc = include_str!("../docs/guide/runtimes.md")]
pub mod runtimes {}

#[doc = include_str!("../docs/guide/transports.md")]
pub mod transports {}

#[doc = include_str!("../docs/guide/from_openraft.md")]
pub mod from_openraft {}

#[doc = include_str!("../docs/guide/from_hashicorp_raft.md")]
pub mod from_hashicorp_raft {}
