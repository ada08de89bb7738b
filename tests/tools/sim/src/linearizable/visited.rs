//! The set of states that a search has visited.

/// A set of 128-bit fingerprints with a limited size.
///
/// A custom hash table, because its size must be known exactly, and because the fingerprints are
/// already uniformly distributed.
#[derive(Default)]
pub(super) struct VisitedSet {
    /// Its length is zero or a power of two. Zero marks an empty slot.
    table: Vec<u128>,
    len: usize,
}

impl VisitedSet {
    /// Makes room for another fingerprint. Returns `false` if this would need more than `bytes`
    /// while the table is copied.
    pub(super) fn reserve(&mut self, bytes: usize) -> bool {
        if self.len < self.table.len() / 4 * 3 {
            return true;
        }
        let doubled = (self.table.len() * 2).max(MIN_TABLE_LEN);
        if (self.table.len() + doubled).saturating_mul(size_of::<u128>()) > bytes {
            return false;
        }

        let old = std::mem::replace(&mut self.table, vec![0; doubled]);
        self.len = 0;
        for fingerprint in old.into_iter().filter(|fingerprint| *fingerprint != 0) {
            self.insert(fingerprint);
        }
        true
    }

    /// Adds a fingerprint and returns whether it is new. Call [`reserve`](Self::reserve) first.
    pub(super) fn insert(&mut self, fingerprint: u128) -> bool {
        let fingerprint = fingerprint.max(1);
        let mask = self.table.len() - 1;
        // The lower bits select the slot.
        let mut place = fingerprint as usize & mask;
        while self.table[place] != 0 {
            if self.table[place] == fingerprint {
                return false;
            }
            place = (place + 1) & mask;
        }
        self.table[place] = fingerprint;
        self.len += 1;
        true
    }
}

const MIN_TABLE_LEN: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_keeps_all_fingerprints_within_its_limit() {
        const BYTES: usize = 80_000;
        let mut visited = VisitedSet::default();
        let mut count = 0_u128;
        // Odd multiples of a number differ in their lower bits. The test also inserts zero.
        let fingerprint =
            |number: u128| number.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        while visited.reserve(BYTES) {
            assert!(visited.insert(fingerprint(count)));
            assert!(!visited.insert(fingerprint(count)));
            count += 1;
        }
        // The limit includes the old table and the new one of twice its size.
        assert!(visited.table.len() * size_of::<u128>() <= BYTES / 3 * 2);
        assert!(visited.table.len() * size_of::<u128>() > BYTES / 6);
        assert!((0..count).all(|number| !visited.insert(fingerprint(number))));
    }

    #[test]
    fn too_low_limit_prevents_allocation() {
        assert!(!VisitedSet::default().reserve(MIN_TABLE_LEN * size_of::<u128>() - 1));
    }
}
