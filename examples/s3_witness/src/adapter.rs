//! A witness in any store of the crate `object_store` that has conditional writes.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use kontiki::Bytes;
use kontiki::witness::Witness;
use object_store::path::Path;
use object_store::{Error, GetOptions, ObjectStore, PutMode, UpdateVersion};

pub struct ObjectWitness(pub Arc<dyn ObjectStore>);

#[async_trait]
impl Witness for ObjectWitness {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        let object = match self.0.get_opts(&Path::from(name), GetOptions::default()).await {
            Err(Error::NotFound { .. }) => return Ok(None),
            found => found?,
        };
        let tag = object.meta.e_tag.clone().ok_or_else(|| io::Error::other("there is no ETag"))?;
        Ok(Some((object.bytes().await?, tag)))
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        // Google Cloud Storage needs the `version` instead.
        let update = |tag: &str| UpdateVersion { e_tag: Some(tag.to_owned()), version: None };
        let mode = tag.map(update).map_or(PutMode::Create, PutMode::Update);
        match self.0.put_opts(&Path::from(name), content.into(), mode.into()).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_conformance::{Fixture, WitnessFixture};
    use object_store::memory::InMemory;

    use super::*;

    struct Bucket(Arc<InMemory>);

    impl Fixture for Bucket {}

    impl WitnessFixture for Bucket {
        fn witness(&self) -> Arc<dyn Witness> {
            Arc::new(ObjectWitness(self.0.clone()))
        }
    }

    kontiki_conformance::witness_tests!(Bucket(Arc::default()));
}
