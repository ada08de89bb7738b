//! Damages data that was already synced.

use super::disk::{Disk, SECTOR, SimFiles};

impl SimFiles {
    /// Flips a random bit in the files whose names begin with `prefix`. Returns `false` if these
    /// files are empty or missing.
    pub fn flip_bit(&self, prefix: &str) -> bool {
        self.at_rest(|disk, rng| {
            let found = disk.random_bit(prefix, rng);
            found.map(|(node, at, bit)| disk.change(node, at, |byte| byte ^ bit)).is_some()
        })
    }

    /// Like [`flip_bit`](Self::flip_bit), but the page cache keeps the right content. Only the
    /// simulator uses it. Not part of the API.
    #[doc(hidden)]
    pub fn flip_bit_below_cache(&self, prefix: &str) -> bool {
        self.at_rest(|disk, rng| {
            let Some((node, at, bit)) = disk.random_bit(prefix, rng) else { return false };
            disk.nodes.get_mut(&node).map(|node| node.durable[at] ^= bit).is_some()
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
            let (from, to) = (rng.usize(..sectors.len()), rng.usize(..sectors.len()));
            let ((from, from_at), (to, to_at)) = (sectors[from], sectors[to]);
            let read = |node, at: usize| disk.nodes[&node].durable[at..at + SECTOR].to_vec();
            let (new, old) = (read(from, from_at), read(to, to_at));
            for (at, byte) in new.iter().enumerate() {
                disk.change(to, to_at + at, |_| *byte);
            }
            new != old
        })
    }

    /// Removes a random file, as if its name had been lost. Returns `false` if there is none.
    pub fn lose_file(&self) -> bool {
        self.at_rest(|disk, rng| {
            let names: Vec<String> = disk.durable_names.keys().cloned().collect();
            let Some(name) = names.get(rng.usize(..names.len().max(1))) else { return false };
            disk.names.remove(name);
            disk.durable_names.remove(name).is_some()
        })
    }
}

impl Disk {
    /// Selects a file, an offset and a bit in the files whose names begin with `prefix`.
    fn random_bit(&self, prefix: &str, rng: &mut fastrand::Rng) -> Option<(u64, usize, u8)> {
        let lens = self.durable_lens(prefix);
        let total: usize = lens.iter().map(|(_, len)| len).sum();
        let mut at = (total > 0).then(|| rng.usize(..total))?;
        for (node, len) in lens {
            if at < len {
                return Some((node, at, 1 << rng.u8(..8)));
            }
            at -= len;
        }
        None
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
