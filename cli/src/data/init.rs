//! `kontiki data init`

use std::error::Error;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use crate::new_file::sync_name;

/// Creates the permit with which the server of `directory` forms a new cluster.
pub(super) fn run(directory: &Path) -> Result<(), Box<dyn Error>> {
    let failed = |error: io::Error| format!("{}: {error}", directory.display());

    // This command often runs as root, and the server could not use a directory that it creates.
    if !directory.is_dir() {
        let advice = "start the server first, or create the directory as its user";
        return Err(format!("{} is no directory; {advice}", directory.display()).into());
    }
    if has_cluster(directory).map_err(failed)? {
        let reason = "has the data of a cluster, which needs no permit";
        return Err(format!("{} {reason}", directory.display()).into());
    }

    let permit = directory.join("new-cluster");
    File::create(&permit).and_then(|_| sync_name(&permit)).map_err(failed)?;
    println!("created {}", permit.display());
    println!(
        "The listed servers form a new cluster when all of them run. Never repeat this command."
    );
    Ok(())
}

/// Returns whether the directory has a snapshot or old data. The log cannot be read, because a
/// waiting server has locked it.
fn has_cluster(directory: &Path) -> io::Result<bool> {
    let snapshots = directory.join("snapshots");
    if directory.join("replaced").exists() {
        return Ok(true);
    }
    if !snapshots.exists() {
        return Ok(false);
    }

    for file in fs::read_dir(snapshots)? {
        if file?.file_name().to_string_lossy().contains("snapshot-") {
            return Ok(true);
        }
    }
    Ok(false)
}
