//! The operations on a simulated disk, and the result of a crash at any of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

/// The content of a disk.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Image {
    /// Copied on write, because the results of successive crashes differ in few files.
    pub(super) nodes: BTreeMap<u64, Arc<Vec<u8>>>,
    pub(super) names: BTreeMap<String, u64>,
}

/// An operation on the disk.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Create {
        name: String,
        node: u64,
    },
    Empty {
        node: u64,
    },
    Remove {
        name: String,
    },
    Rename {
        from: String,
        to: String,
    },
    SetLen {
        node: u64,
        len: usize,
    },
    Sync {
        node: u64,
    },
    /// A failed sync, after which the system discarded the data.
    SyncFailed {
        node: u64,
    },
    SyncNames,
    Write {
        node: u64,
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
        let len = |node| self.nodes.get(node).map_or(0, |bytes| bytes.len());
        self.names.iter().map(|(name, node)| (name.clone(), len(node))).collect()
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
        let node = self.names.get(name)?;
        self.nodes.get_mut(node).map(Arc::make_mut)
    }

    pub(super) fn apply(&mut self, step: &Step) {
        match step {
            Step::Create { name, node } => {
                self.nodes.insert(*node, Arc::default());
                self.names.insert(name.clone(), *node);
            }
            Step::Remove { name } => drop(self.names.remove(name)),
            Step::Rename { from, to } => {
                if let Some(node) = self.names.remove(from) {
                    self.names.insert(to.clone(), node);
                }
            }
            Step::Empty { node } => self.node(*node).clear(),
            Step::SetLen { node, len } => set_len(self.node(*node), *len),
            Step::Write { node, at, bytes } => {
                let (end, file) = (at + bytes.len(), self.node(*node));
                set_len(file, file.len().max(end));
                file[*at..end].copy_from_slice(bytes);
            }
            Step::Sync { .. } | Step::SyncFailed { .. } | Step::SyncNames => {}
        }
    }

    fn node(&mut self, node: u64) -> &mut Vec<u8> {
        Arc::make_mut(self.nodes.entry(node).or_default())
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
        let at = self.at;
        if at > self.trace.len() {
            return None;
        }
        if let Some(before) = at.checked_sub(1).and_then(|before| self.trace.get(before)) {
            self.replay.apply(before);
        }
        self.at += 1;
        Some((at, &self.replay))
    }
}

/// The durable and the volatile state of a disk at one point of its trace.
pub(crate) struct Replay {
    durable: Image,
    now: Image,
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
    fn cut(&mut self, len: usize) {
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
        let (names, dirty) = (Vec::new(), BTreeMap::new());
        Self { durable: first.clone(), now: first, names, dirty }
    }

    pub(super) fn apply(&mut self, step: &Step) {
        match step {
            Step::Create { node, .. } => {
                self.durable.nodes.entry(*node).or_default();
                self.names.push(step.clone());
            }
            Step::Remove { .. } | Step::Rename { .. } => self.names.push(step.clone()),
            Step::Empty { node } => self.dirty.entry(*node).or_default().cut(0),
            Step::SetLen { node, len } => self.dirty.entry(*node).or_default().cut(*len),
            Step::Write { node, at, bytes } if !bytes.is_empty() => {
                let (len, end) = (self.now.node(*node).len(), at + bytes.len());
                let dirty = self.dirty.entry(*node).or_default();
                dirty.sectors.extend(at / SECTOR..=(end - 1) / SECTOR);
                dirty.resized |= end > len;
            }
            Step::Write { .. } => {}
            Step::Sync { node } => self.make_durable(*node),
            Step::SyncFailed { node } => drop(self.dirty.remove(node)),
            Step::SyncNames => {
                for step in std::mem::take(&mut self.names) {
                    self.durable.name(&step);
                }
            }
        }
        self.now.apply(step);
    }

    /// Makes the changes of a file durable, except those discarded by a failed sync.
    fn make_durable(&mut self, node: u64) {
        let Some(dirty) = self.dirty.remove(&node) else { return };
        let (now, durable) = (self.now.node(node), self.durable.node(node));
        if dirty.resized {
            dirty.resize(durable, now.len());
        }
        for sector in dirty.sectors {
            let range = sector * SECTOR..((sector + 1) * SECTOR).min(now.len()).min(durable.len());
            if range.start < range.end {
                durable[range.clone()].copy_from_slice(&now[range]);
            }
        }
    }

    /// Returns the content of the disk after a crash at this point.
    pub(crate) fn crash(&self, unsynced: Unsynced) -> Image {
        let mut after = self.durable.clone();
        let mut rng = match unsynced {
            Unsynced::Lost => return after.without_unnamed_files(),
            Unsynced::Kept => None,
            Unsynced::Random(seed) => Some(fastrand::Rng::with_seed(seed)),
        };
        let kept = rng.as_mut().map_or(self.names.len(), |rng| rng.usize(..=self.names.len()));
        self.names[..kept].iter().for_each(|step| after.name(step));
        for (node, dirty) in &self.dirty {
            let Some(now) = self.now.nodes.get(node) else { continue };
            let file = after.node(*node);
            if dirty.resized && rng.as_mut().is_none_or(fastrand::Rng::bool) {
                dirty.resize(file, now.len());
            }
            for sector in &dirty.sectors {
                let start = sector * SECTOR;
                let end = (start + SECTOR).min(now.len()).min(file.len());
                if start >= end {
                    continue;
                }
                let written = match &mut rng {
                    None => end - start,
                    Some(rng) => match rng.u8(..3) {
                        0 => 0,
                        1 => end - start,
                        _ => rng.usize(..=end - start),
                    },
                };
                file[start..start + written].copy_from_slice(&now[start..start + written]);
            }
        }
        after.without_unnamed_files()
    }
}

impl Image {
    /// Applies a change of names, without changing files.
    fn name(&mut self, step: &Step) {
        match step {
            Step::Create { name, node } => drop(self.names.insert(name.clone(), *node)),
            step => self.apply(step),
        }
    }

    /// Removes files that no longer have a name.
    fn without_unnamed_files(mut self) -> Self {
        let named: BTreeSet<u64> = self.names.values().copied().collect();
        self.nodes.retain(|node, _| named.contains(node));
        self
    }
}

/// Like `Vec::resize`, which writes each byte separately in a debug build.
fn set_len(file: &mut Vec<u8>, len: usize) {
    file.truncate(len);
    file.extend_from_slice(&vec![0; len - file.len()]);
}

const SECTOR: usize = 512;
