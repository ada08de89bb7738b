//! Power failures: `power.c` records the syncs of a process, and everything else may be lost.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use fastrand::Rng;
use kontiki_conformance::KillTest;

use crate::layers::Layer;
use crate::{COMPARED_COMMANDS, memory_if_available};

#[test]
fn power_failure_keeps_position_owner_and_state() {
    static DURING_RESTORE: AtomicU64 = AtomicU64::new(0);
    let (mut moments, mut losses) = (Rng::with_seed(1), Rng::with_seed(2));
    let layer = OnceCell::new();
    KillTest::new(|directory| crate::open(directory).machine(), crate::command)
        .kills(300)
        .compared_commands(COMPARED_COMMANDS)
        .in_directory(memory_if_available())
        .before_start(move |directory, command| {
            fs::create_dir(synced(directory)).unwrap();
            command.env("LD_PRELOAD", layer.get_or_init(|| Layer::compile("power.c")).path());
            command.env("POWER_SYNCED", synced(directory));
            command.env("POWER_FAILS_AT", moments.u32(1..50).to_string());
        })
        .after_kill(move |directory| {
            let is_restoring = directory.join("state.db-new").exists();
            DURING_RESTORE.fetch_add(u64::from(is_restoring), Ordering::Relaxed);
            lose_power(directory, &mut losses);
        })
        .run()
        .unwrap();
    assert!(DURING_RESTORE.load(Ordering::Relaxed) >= 30);
}

fn synced(directory: &Path) -> PathBuf {
    directory.with_extension("synced")
}

/// Returns each name, and the content of each file, to its last sync. Some keep their changes,
/// because the system may write them at any time.
fn lose_power(directory: &Path, rng: &mut Rng) {
    let synced = synced(directory);
    let listed = fs::read_to_string(synced.join("names-0")).unwrap_or_default();
    let old = listed.lines().filter_map(|line| line.split_once(' '));
    let old: BTreeMap<String, u64> =
        old.map(|(inode, name)| (name.to_owned(), inode.parse().unwrap())).collect();
    let mut new = BTreeMap::new();
    for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let inode = entry.metadata().unwrap().ino();
        fs::rename(entry.path(), synced.join(format!("written-{inode}"))).unwrap();
        // `rename` does nothing if both names are links to one file.
        let _ = fs::remove_file(entry.path());
        new.insert(entry.file_name().into_string().unwrap(), inode);
    }
    for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
        let Some(inode) = if rng.bool() { &old } else { &new }.get(name) else { continue };
        let content = if rng.u8(..3) == 0 { "written" } else { "synced" };
        let content = fs::read(synced.join(format!("{content}-{inode}"))).unwrap_or_default();
        fs::write(directory.join(name), content).unwrap();
    }
    fs::remove_dir_all(synced).unwrap();
}
