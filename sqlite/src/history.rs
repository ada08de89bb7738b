//! What the cluster has decided about its releases: the outcomes of migrations, and the usable
//! functions. Envelopes change it since data version 8. `docs/formats.md` describes the JSON.

use std::collections::BTreeMap;

use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension as _, Result};
use serde::{Deserialize, Serialize};

use crate::function_set::FunctionSet;
use crate::hash::chain;
use crate::sql::starts_with;

#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct History {
    /// The checksums of the successful migrations, by their numbers.
    pub(crate) checksums: BTreeMap<u32, u64>,
    /// The last attempt, if it has failed.
    pub(crate) failure: Option<FailedMigration>,
    /// `None` until the first set is recorded. Each server then uses all functions that it has.
    pub(crate) functions: Option<FunctionSet>,
    #[serde(default, skip_serializing_if = "SeenScripts::is_empty")]
    pub(crate) seen_scripts: SeenScripts,
}

/// The scripts with which the members were last seen, for as long as they differ. Only data
/// version 9 records them.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct SeenScripts {
    /// The number of migrations that the hashes cover.
    pub(crate) count: u32,
    /// The hash of the scripts of each member, by its id.
    pub(crate) hashes: BTreeMap<String, u64>,
}

impl SeenScripts {
    fn is_empty(&self) -> bool {
        self.hashes.is_empty()
    }
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct FailedMigration {
    pub(crate) number: u32,
    pub(crate) checksum: u64,
    /// The hash of the functions that it could use.
    pub(crate) functions: u64,
    pub(crate) attempts: u32,
    pub(crate) reason: String,
}

/// What the members have in common, as one of them has found out.
#[derive(Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Agreement {
    /// The checksums of the first migrations, for a database that has got them without a history.
    pub(crate) checksums: Vec<u64>,
    pub(crate) functions: Option<FunctionSet>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) seen_scripts: Option<SeenScripts>,
}

impl History {
    pub(crate) fn load(connection: &Connection) -> Result<Self> {
        let select = format!("SELECT owner FROM main._kontiki WHERE {}", starts_with("owner", "{"));
        let json = connection.query_row(&select, [], |row| row.get::<_, String>(0)).optional()?;
        let Some(json) = json else { return Ok(Self::default()) };
        serde_json::from_str(&json)
            .map_err(|error| rusqlite::Error::FromSqlConversionFailure(0, Type::Text, error.into()))
    }

    pub(crate) fn add_success(&mut self, number: u32, sql: &str) {
        self.checksums.insert(number, checksum(sql));
        self.failure = None;
    }

    pub(crate) fn add_failure(&mut self, number: u32, sql: &str, reason: &str) {
        self.failure = Some(FailedMigration {
            number,
            checksum: checksum(sql),
            functions: self.functions_hash(),
            attempts: self.failed_attempts(number).saturating_add(1),
            reason: reason.chars().take(MAX_REASON_CHARS).collect(),
        });
    }

    pub(crate) fn add_agreement(&mut self, agreement: Agreement, schema_version: u32) {
        for (number, checksum) in (1..=schema_version).zip(agreement.checksums) {
            self.checksums.entry(number).or_insert(checksum);
        }
        if let Some(functions) = agreement.functions {
            self.functions = Some(functions);
        }
        if let Some(seen_scripts) = agreement.seen_scripts {
            self.seen_scripts = seen_scripts;
        }
    }

    /// Takes over what `cluster` says about its members. That depends on the software which they
    /// run, and not on the content of the database.
    pub(crate) fn with_members_of(self, cluster: &Self) -> Self {
        let functions = cluster.functions.clone();
        Self { functions, seen_scripts: cluster.seen_scripts.clone(), ..self }
    }

    pub(crate) fn store(&self, connection: &Connection) -> Result<()> {
        let delete = format!("DELETE FROM main._kontiki WHERE {}", starts_with("owner", "{"));
        connection.execute(&delete, [])?;
        if *self != Self::default() {
            let json = serde_json::to_string(self).expect("its keys are numbers");
            let insert = "INSERT INTO main._kontiki VALUES (NULL, NULL, ?1, NULL)";
            connection.execute(insert, [json])?;
        }
        Ok(())
    }

    pub(crate) fn failure_of(&self, number: u32) -> Option<&FailedMigration> {
        self.failure.as_ref().filter(|failure| failure.number == number)
    }

    pub(crate) fn failed_attempts(&self, number: u32) -> u32 {
        self.failure_of(number).map_or(0, |failure| failure.attempts)
    }

    pub(crate) fn functions_hash(&self) -> u64 {
        self.functions.as_ref().map_or(0, FunctionSet::hash)
    }
}

/// Ignores what editors and checkouts change: a byte order mark, the kind of line ending, and white
/// space around the script.
pub(crate) fn checksum(sql: &str) -> u64 {
    chain(0, sql.trim_start_matches('\u{feff}').trim_ascii().replace("\r\n", "\n").as_bytes())
}

const MAX_REASON_CHARS: usize = 1_000;
