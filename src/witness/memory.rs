//! A witness in memory.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use bytes::Bytes;

use super::Witness;
use crate::common::lock::lock;

/// A [`Witness`] for tests. Clones share their objects.
#[derive(Clone, Debug, Default)]
pub struct MemoryWitness {
    /// Each content with its number, which is the tag.
    objects: Arc<Mutex<BTreeMap<String, (Bytes, u64)>>>,
}

impl MemoryWitness {
    /// Creates a store without objects.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

#[async_trait]
impl Witness for MemoryWitness {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        let objects = lock(&self.objects);
        Ok(objects.get(name).map(|(content, number)| (content.clone(), number.to_string())))
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        let mut objects = lock(&self.objects);
        let number = objects.get(name).map(|(_, number)| *number);
        let is_unchanged = number.map(|number| number.to_string()).as_deref() == tag;
        if is_unchanged {
            objects.insert(name.to_owned(), (content, number.unwrap_or_default() + 1));
        }
        Ok(is_unchanged)
    }
}
