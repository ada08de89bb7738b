//! The groups of rows that the command line selects.

mod cli;
mod commands;
mod comparisons;
mod full_load;
mod host;
mod http;
mod leases;
mod operations;
mod reads;
mod sessions;
mod sqlite;
mod state;
mod types;
mod waiters;

use std::path::Path;
use std::str::FromStr;

use kontiki::BoxError;

/// The rows about one feature.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Group {
    Cli,
    Commands,
    Comparisons,
    Host,
    Http,
    Large,
    Leases,
    Operations,
    Reads,
    Sessions,
    Small,
    Sqlite,
    Types,
    Waiters,
}

impl Group {
    /// Returns all groups, in the order of a complete run.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        NAMES.into_iter().map(|(_, group)| group)
    }

    /// Measures and prints the rows. `cli` is the path of the `kontiki` binary.
    pub(crate) async fn run(self, cli: Option<&Path>) -> Result<(), BoxError> {
        match self {
            Self::Cli => cli::run(cli.expect("`Options::parse` requires the path")).await,
            Self::Commands => commands::run().await,
            Self::Comparisons => comparisons::run().await,
            Self::Host => host::run().await,
            Self::Http => http::run().await,
            Self::Large => {
                state::run(LARGE_STATE_KEYS).await?;
                full_load::run(LARGE_STATE_KEYS).await
            }
            Self::Leases => leases::run().await,
            Self::Operations => operations::run().await,
            Self::Reads => reads::run().await,
            Self::Sessions => sessions::run().await,
            Self::Small => state::run(SMALL_STATE_KEYS).await,
            Self::Sqlite => sqlite::run().await,
            Self::Types => types::run().await,
            Self::Waiters => waiters::run().await,
        }
    }
}

impl FromStr for Group {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        if let Some((_, group)) = NAMES.into_iter().find(|(known, _)| *known == name) {
            return Ok(group);
        }
        let names = NAMES.map(|(name, _)| name).join(", ");
        Err(format!("there is no group `{name}`; the groups are {names}"))
    }
}

const NAMES: [(&str, Group); 14] = [
    ("commands", Group::Commands),
    ("reads", Group::Reads),
    ("sessions", Group::Sessions),
    ("waiters", Group::Waiters),
    ("leases", Group::Leases),
    ("operations", Group::Operations),
    ("http", Group::Http),
    ("small", Group::Small),
    ("large", Group::Large),
    ("comparisons", Group::Comparisons),
    ("types", Group::Types),
    ("sqlite", Group::Sqlite),
    ("groups", Group::Host),
    ("cli", Group::Cli),
];

const SMALL_STATE_KEYS: u64 = 10_000;
const LARGE_STATE_KEYS: u64 = 1_000_000;
