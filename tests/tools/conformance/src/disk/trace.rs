//! The operations on a simulated disk, and the result of a crash at any of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

/// The content of a disk.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Image {
    /// Copied on write, because the results of successive crashes differ in few files.
    pub(super) inodes: BTreeMap<u64, Arc<Vec<u8>>>,
    pub(super) names: BTreeMap<String, u64>,
}

/// An operation on the disk.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Create {
        name: String,
        inode: u64,
    },
    Empty {
        inode: u64,
    },
    Remove {
        name: String,
    },
    Rename {
        from: String,
        to: String,
    },
    SetLen {
        inode: u64,
        len: usize,
    },
    Sync {
        inode: u64,
    },
    /// A failed sync, after which the system discarded the data.
    SyncFailed {
        inode: u64,
    },
    SyncNames,
    Write {
        inode: u64,
        at: usize,
        bytes: Bytes,
    },
}

/// The effect of a crash on data that was not synced.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Unsynced {
    Kept,
    Lost,
    /// Randomly, with this seed: each sector is lost, kept or partially written, and the last
    /// changes of names may be lost.
    Random(u64),
}

impl Image {
    /// Returns the names and lengths of all files.
    pub(crate) fn list(&self) -> Vec<(String, usize)> {
        let len = |inode| self.inodes.get(inode).map_or(0, |bytes| bytes.len());
        self.names.iter().map(|(name, inode)| (name.clone(), len(inode))).collect()
    }

    /// Returns the total length of all files that have a name.
    pub(crate) fn used(&self) -> usize {
        self.list().iter().map(|(_, len)| len).sum()
    }

    pub(crate) fn flip(&mut self, name: &str, at: usize, bits: u8) {
        if let Some(byte) = self.file(name).and_then(|bytes| bytes.get_mut(at)) {
            *byte ^= bits;
        }
    }

    pub(crate) fn cut(&mut self, name: &str, len: usize) {
        if let Some(bytes) = self.file(name) {
            bytes.truncate(len);
        }
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.names.remove(name);
    }

    fn file(&mut self, name: &str) -> Option<&mut Vec<u8>> {
        let inode = self.names.get(name)?;
        self.inodes.get_mut(inode).map(Arc::make_mut)
    }

    pub(super) fn apply(&mut self, step: &Step) {
        match step {
            Step::Create { name, inode } => {
                self.inodes.insert(*inode, Arc::default());
                self.names.insert(name.clone(), *inode);
            }
            Step::Remove { name } => {
                self.names.remove(name);
            }
            Step::Rename { from, to } => {
                if let Some(inode) = self.names.remove(from) {
                    self.names.insert(to.clone(), inode);
                }
            }
            Step::Empty { inode } => self.inode(*inode).clear(),
            Step::SetLen { inode, len } => set_len(self.inode(*inode), *len),
            Step::Write { inode, at, bytes } => {
                let end = at + bytes.len();
                let file = self.inode(*inode);
                set_len(file, file.len().max(end));
                file[*at..end].copy_from_slice(bytes);
            }
            Step::Sync { .. } | Step::SyncFailed { .. } | Step::SyncNames => {}
        }
    }

    fn inode(&mut self, inode: u64) -> &mut Vec<u8> {
        Arc::make_mut(self.inodes.entry(inode).or_default())
    }
}

/// Iterates over the points of a trace at which a crash is possible.
pub(crate) struct Crashes {
    replay: Replay,
    trace: Vec<Step>,
    at: usize,
}

impl Crashes {
    pub(super) fn new(first: Image, trace: Vec<Step>) -> Self {
        Self { replay: Replay::new(first), trace, at: 0 }
    }

    /// Returns the number of the next step and the state before it, from which a crash can be
    /// computed. The last result is the state after all steps.
    pub(crate) fn next(&mut self) -> Option<(usize, &Replay)> {
        let step = self.at;
        if step > self.trace.len() {
            return None;
        }
        if step > 0 {
            self.replay.apply(&self.trace[step - 1]);
        }
        self.at += 1;
        Some((step, &self.replay))
    }
}

/// The durable and the volatile state of a disk at one point of its trace.
pub(crate) struct Replay {
    durable: Image,
    current: Image,
    /// Changes of names since the last sync of the directory.
    names: Vec<Step>,
    /// Changes of each file since its last sync.
    dirty: BTreeMap<u64, Dirty>,
}

#[derive(Default)]
struct Dirty {
    sectors: BTreeSet<usize>,
    resized: bool,
    /// The minimum length since the last sync. Older data after it is lost.
    len_min: Option<usize>,
}

impl Dirty {
    fn note_set_len(&mut self, len: usize) {
        self.resized = true;
        self.len_min = Some(self.len_min.map_or(len, |before| before.min(len)));
    }

    fn resize(&self, file: &mut Vec<u8>, len: usize) {
        file.truncate(self.len_min.unwrap_or(usize::MAX));
        set_len(file, len);
    }
}

impl Replay {
    pub(super) fn new(first: Image) -> Self {
        let names = Vec::new();
        let dirty = BTreeMap::new();
        Self { durable: first.clone(), current: first, names, dirty }
    }

    /// Executes a step, and tracks which of its effects a crash could still undo.
    pub(super) fn apply(&mut self, step: &Step) {
        match step {
            // Changes of names stay volatile until the directory is synced.
            Step::Create { inode, .. } => {
                self.durable.inodes.entry(*inode).or_default();
                self.names.push(step.clone());
            }
            Step::Remove { .. } | Step::Rename { .. } => self.names.push(step.clone()),

            // Changes of a file stay volatile until that file is synced.
            Step::Empty { inode } => self.dirty.entry(*inode).or_default().note_set_len(0),
            Step::SetLen { inode, len } => self.dirty.entry(*inode).or_default().note_set_len(*len),
            Step::Write { inode, at, bytes } if !bytes.is_empty() => {
                let len = self.current.inode(*inode).len();
                let end = at + bytes.len();
                let dirty = self.dirty.entry(*inode).or_default();
                let first_sector = at / SECTOR;
                let last_sector = (end - 1) / SECTOR;
                dirty.sectors.extend(first_sector..=last_sector);
                if end > len {
                    dirty.resized = true;
                }
            }
            // An empty write makes no sector dirty.
            Step::Write { .. } => {}

            Step::Sync { inode } => self.make_durable(*inode),
            Step::SyncFailed { inode } => {
                // After a failed fsync, the system forgets the changes, so no later one stores
                // them.
                self.dirty.remove(inode);
            }
            Step::SyncNames => {
                for step in std::mem::take(&mut self.names) {
                    self.durable.apply_name_change(&step);
                }
            }
        }

        // `current` is the content that a running process sees, whether synced or not.
        self.current.apply(step);
    }

    /// Makes the changes of a file durable, except those discarded by a failed sync.
    fn make_durable(&mut self, inode: u64) {
        let Some(dirty) = self.dirty.remove(&inode) else { return };
        let current = self.current.inode(inode);
        let durable = self.durable.inode(inode);
        if dirty.resized {
            dirty.resize(durable, current.len());
        }

        for sector in dirty.sectors {
            let start = sector * SECTOR;
            let end = (start + SECTOR).min(current.len()).min(durable.len());
            if start < end {
                durable[start..end].copy_from_slice(&current[start..end]);
            }
        }
    }

    /// Returns the content of the disk after a crash at this point.
    ///
    /// The result has all synced data. `unsynced` decides which of the later changes survive.
    pub(crate) fn crash(&self, unsynced: Unsynced) -> Image {
        let mut image = self.durable.clone();
        let mut survival = match unsynced {
            Unsynced::Lost => return image.without_unnamed_files(),
            Unsynced::Kept => Survival::All,
            Unsynced::Random(seed) => Survival::Random(fastrand::Rng::with_seed(seed)),
        };

        // Changes of names reach the disk in order, so only the last ones can be lost.
        let kept_changes = survival.kept_name_changes(self.names.len());
        for step in &self.names[..kept_changes] {
            image.apply_name_change(step);
        }

        // The new length of a file and each of its changed sectors survive independently.
        for (inode, dirty) in &self.dirty {
            let Some(before_crash) = self.current.inodes.get(inode) else { continue };
            let after_crash = image.inode(*inode);
            if dirty.resized && survival.keeps_length() {
                dirty.resize(after_crash, before_crash.len());
            }

            for sector in &dirty.sectors {
                let start = sector * SECTOR;
                let end = (start + SECTOR).min(before_crash.len()).min(after_crash.len());
                if start < end {
                    let kept_end = start + survival.kept_sector_bytes(end - start);
                    after_crash[start..kept_end].copy_from_slice(&before_crash[start..kept_end]);
                }
            }
        }

        // A file without a directory entry is unreachable after the crash.
        image.without_unnamed_files()
    }
}

/// Decides which unsynced changes survive a crash.
enum Survival {
    All,
    Random(fastrand::Rng),
}

impl Survival {
    fn kept_name_changes(&mut self, changes: usize) -> usize {
        match self {
            Self::All => changes,
            Self::Random(rng) => rng.usize(..=changes),
        }
    }

    fn keeps_length(&mut self) -> bool {
        match self {
            Self::All => true,
            Self::Random(rng) => rng.bool(),
        }
    }

    /// Returns how many of the `len` bytes of a sector were written: none, all, or a torn part.
    fn kept_sector_bytes(&mut self, len: usize) -> usize {
        let Self::Random(rng) = self else { return len };
        match rng.u8(..3) {
            0 => 0,
            1 => len,
            _ => rng.usize(..=len),
        }
    }
}

impl Image {
    /// Applies a change of names, without changing files.
    fn apply_name_change(&mut self, step: &Step) {
        match step {
            Step::Create { name, inode } => {
                self.names.insert(name.clone(), *inode);
            }
            step => self.apply(step),
        }
    }

    /// Removes files that no longer have a name.
    fn without_unnamed_files(mut self) -> Self {
        let named: BTreeSet<u64> = self.names.values().copied().collect();
        self.inodes.retain(|inode, _| named.contains(inode));
        self
    }
}

/// Like `Vec::resize`, which writes each byte separately in a debug build.
fn set_len(file: &mut Vec<u8>, len: usize) {
    file.truncate(len);
    file.extend_from_slice(&vec![0; len - file.len()]);
}

const SECTOR: usize = 512;
