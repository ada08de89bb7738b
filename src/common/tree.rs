//! Collects B-trees with little code.

/// `collect` sorts the items of a `BTreeMap` or a `BTreeSet` first. That compiles a sorting
/// algorithm for each type or even for each call, which every user would wait for.
pub(crate) trait CollectTree: Iterator + Sized {
    /// Inserts the items one by one. As with `collect`, the last value of a key stays.
    fn collect_tree<T: Default + Extend<Self::Item>>(self) -> T {
        let mut tree = T::default();
        tree.extend(self);
        tree
    }
}

impl<I: Iterator> CollectTree for I {}
