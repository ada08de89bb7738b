//! `kontiki data reset` and `kontiki data restore`

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use kontiki::backup::RestoreError;
use kontiki::recovery::{self, StoppedServer};
use kontiki::runtime::Smol;

use crate::new_file::sync_name;
use crate::witness::Store;
use crate::{backup_source, output};

/// Create the data of a new server from a backup.
///
/// The server is the only voter of a new cluster. Start it with this data directory. Other servers
/// can then join.
///
/// If the new cluster replaces one with a witness, set --witness. Set --skip-witness if the old
/// cluster must continue.
#[derive(Args)]
pub(crate) struct Restore {
    /// The backup, or - for the standard input.
    file: PathBuf,
    /// The data directory. It must not contain data of a server, except data that `reset` has moved
    /// aside.
    directory: PathBuf,
    #[command(flatten)]
    store: Store,
    /// The object of the witness, as `inspect` prints it for an old server. By default, it is that
    /// of the data that `reset` has moved aside last. Without such data, a directory is searched
    /// for the witness of the servers in the backup.
    #[arg(long, value_name = "NAME", requires = "witness")]
    witness_object: Option<String>,
    /// Restore although the old data has a witness that is not retired. An old server can then
    /// accept writes beside the new cluster (split brain).
    #[arg(long, conflicts_with = "witness")]
    skip_witness: bool,
}

/// Creates the data directory of a new cluster from a backup.
///
/// The old cluster may have a witness: a tiebreaker for two servers, which is a named object in an
/// external store. With `--witness`, the restore retires it by writing a final record there. That
/// stops each server that still has its old data, and so prevents split brain.
pub(super) async fn run(options: &Restore) -> Result<(), Box<dyn Error>> {
    let backup_name = options.file.display();
    let directory = &options.directory;
    let backup = backup_source::open(&options.file).await?;

    // Find the name of the witness object in the old data, which `kontiki data reset` moves aside.
    // A backup does not show whether there is a witness, so without old data, assume there may be.
    let mut old_object_name = None;
    let mut may_have_witness = true;
    if let Some(server) = old_server(directory).await {
        old_object_name = server.witness_object();
        may_have_witness = old_object_name.is_some();
    }

    let old_witness = options.store.old_witness()?;
    if old_object_name.is_some() && old_witness.is_none() && !options.skip_witness {
        return Err("the old cluster has a witness; set --witness or --skip-witness".into());
    }
    let (log, snapshots) = recovery::open_stores(directory).await?;

    // Without `--witness`, only restore the data.
    let Some(mut witness) = old_witness else {
        recovery::restore(backup, &Smol::new(), log, snapshots).await?;
        println!("restored {backup_name} to {}", directory.display());
        if may_have_witness {
            output::print_error_lines(WITNESS_NOT_RETIRED);
        }
        return Ok(());
    };

    // Select the object of the witness. `--witness-object` overrides the name in the old data.
    let object_name = options.witness_object.clone().or(old_object_name);
    let advice_on_error = if object_name.is_some() { CHECK_STORE } else { NAME_OBJECT };
    if let Some(object_name) = object_name {
        witness = witness.with_object(object_name);
    }

    // Restore the data, and retire the witness in the same call.
    let retired_objects = match witness.restore(backup, log, snapshots).await {
        Err(error @ RestoreError::Witness { .. }) => {
            return Err(format!("{error}; {advice_on_error}").into());
        }
        Err(error) => return Err(error.into()),
        Ok(retired_objects) => retired_objects,
    };

    println!("restored {backup_name} to {}", directory.display());
    for object_name in &retired_objects {
        println!("retired the witness {object_name}");
    }
    println!("If a server of the old cluster still runs, stop it now.");
    Ok(())
}

pub(super) async fn reset(directory: &Path) -> Result<(), Box<dyn Error>> {
    let old = recovery::move_aside(directory).await?;
    if directory.join("keep").exists() {
        // The file `keep` protects the old data, not that of the new member.
        fs::rename(directory.join("keep"), old.join("keep"))?;
        sync_name(&old.join("keep"))?;
        sync_name(&directory.join("keep"))?;
    }

    println!("moved the data to {}", old.display());
    println!("The server joins as a new one at its next start.");
    output::print_lines(DATABASE_STAYS);

    // Corrupt data is a common reason for a reset, so it is no error.
    if recovery::open(&old).await.is_ok_and(|server| server.needs_witness()) {
        output::print_error_lines(STILL_VOTES);
    }
    Ok(())
}

/// Opens the data that `reset` has moved aside last, if it is readable. Older data may belong to an
/// earlier cluster, whose witness is the wrong one.
async fn old_server(directory: &Path) -> Option<StoppedServer> {
    let entries = fs::read_dir(directory).ok()?.flatten();
    let old = entries.filter_map(|entry| {
        let number: u64 = entry.file_name().to_str()?.strip_prefix("old-")?.parse().ok()?;
        // `reset` reuses the numbers of deleted directories, so a higher one may be older.
        Some((entry.metadata().ok()?.modified().ok()?, number, entry.path()))
    });
    let (_, _, newest) = old.max()?;
    recovery::open(newest).await.ok()
}

const CHECK_STORE: &str = "check --witness, or select another object with --witness-object";
const NAME_OBJECT: &str = "check --witness, or set --witness-object to the name that `kontiki data \
    inspect` prints for an old server; the files of the witness have this name and a number";
const DATABASE_STAYS: &str = "\
If the state is in a database, such as a SQLite file, that database was not moved. The next start
replaces its content by the state of the cluster or of a backup, so copy it first if you need it.";
const STILL_VOTES: &str = "\
warning: this data belongs to a cluster with a witness. A reset does not change the witness. To
replace that cluster from a backup, pass --witness to `kontiki data restore`. Otherwise, the other
server and the witness can continue beside the new cluster (split brain).";
/// Another reset would be the wrong advice. The next restore would then take the restored data for
/// that of the old server, and not find its witness.
const WITNESS_NOT_RETIRED: &str = "\
warning: no witness was retired. If the old cluster has a witness, one old server that starts with
its data accepts writes beside the new cluster (split brain). Unless the old cluster must continue,
run `kontiki data reset` on all of its servers before you start this one. If one cannot be reached,
move `log` and `snapshots` out of this data directory, and restore again with --witness.";
