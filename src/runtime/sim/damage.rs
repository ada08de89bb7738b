//! Corrupts data that was already fsynced.

use super::disk::{Disk, SECTOR, SimFiles};

impl SimFiles {
    /// Flips a random bit in the files whose names begin with `prefix`. Returns `false` if these
    /// files are empty or missing.
    pub fn flip_bit(&self, prefix: &str) -> bool {
        self.at_rest(|disk, rng| {
            let Some(Bit { node, offset, mask }) = disk.random_bit(prefix, rng) else {
                return false;
            };
            disk.change(node, offset, |byte| byte ^ mask);
            true
        })
    }

    /// Like [`flip_bit`](Self::flip_bit), but the page cache keeps the right content. Only the
    /// simulator uses it. Not part of the API.
    #[doc(hidden)]
    pub fn flip_bit_below_cache(&self, prefix: &str) -> bool {
        self.at_rest(|disk, rng| {
            let Some(Bit { node, offset, mask }) = disk.random_bit(prefix, rng) else {
                return false;
            };
            let Some(inode) = disk.nodes.get_mut(&node) else { return false };
            inode.durable[offset] ^= mask;
            true
        })
    }

    /// Overwrites a random sector with the content of another one, as a misdirected write does.
    /// Returns `false` if nothing has changed.
    pub fn misplace_sector(&self) -> bool {
        self.at_rest(|disk, rng| {
            let lens = disk.durable_lens("");
            let sectors: Vec<(u64, usize)> = lens
                .into_iter()
                .flat_map(|(node, len)| (0..len / SECTOR).map(move |at| (node, at * SECTOR)))
                .collect();
            if sectors.len() < 2 {
                return false;
            }

            let (source, source_offset) = sectors[rng.usize(..sectors.len())];
            let (target, target_offset) = sectors[rng.usize(..sectors.len())];
            let new = disk.durable_sector(source, source_offset);
            let old = disk.durable_sector(target, target_offset);

            for (position, byte) in new.iter().enumerate() {
                disk.change(target, target_offset + position, |_| *byte);
            }
            new != old
        })
    }

    /// Removes a random file, as if its name had been lost. Returns `false` if there is none.
    pub fn lose_file(&self) -> bool {
        self.at_rest(|disk, rng| {
            let names: Vec<String> = disk.durable_names.keys().cloned().collect();
            let position = rng.usize(..names.len().max(1));
            let Some(name) = names.get(position) else { return false };

            disk.names.remove(name);
            disk.durable_names.remove(name).is_some()
        })
    }
}

/// The position of a bit on a disk.
struct Bit {
    node: u64,
    offset: usize,
    mask: u8,
}

impl Disk {
    /// Selects a file, an offset and a bit in the files whose names begin with `prefix`.
    fn random_bit(&self, prefix: &str, rng: &mut fastrand::Rng) -> Option<Bit> {
        let lens = self.durable_lens(prefix);
        let total: usize = lens.iter().map(|(_, len)| len).sum();
        if total == 0 {
            return None;
        }

        let mut offset = rng.usize(..total);
        for (node, len) in lens {
            if offset < len {
                return Some(Bit { node, offset, mask: 1 << rng.u8(..8) });
            }
            offset -= len;
        }
        None
    }

    fn durable_sector(&self, node: u64, offset: usize) -> Vec<u8> {
        self.nodes[&node].durable[offset..offset + SECTOR].to_vec()
    }

    /// Returns the files whose names begin with `prefix`, and the number of durable bytes of each.
    fn durable_lens(&self, prefix: &str) -> Vec<(u64, usize)> {
        let named = self.names.iter().filter(|(name, _)| name.starts_with(prefix));
        let len = |node: &u64| self.nodes.get(node).map_or(0, |node| node.durable.len());
        named.map(|(_, node)| (*node, len(node))).collect()
    }

    fn change(&mut self, node: u64, at: usize, change: impl Fn(u8) -> u8) {
        let Some(node) = self.nodes.get_mut(&node) else { return };
        node.durable[at] = change(node.durable[at]);
        if let Some(byte) = node.data.get_mut(at) {
            *byte = change(*byte);
        }
    }
}
