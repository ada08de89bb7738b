//! A witness in any store of the crate `object_store` that has conditional writes. It is tested
//! with the store in memory, and with SeaweedFS.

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
        let tag = to_tag(object.meta.e_tag.as_deref(), object.meta.version.as_deref())?;
        Ok(Some((object.bytes().await?, tag)))
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        let mode = tag.map(from_tag).map_or(PutMode::Create, PutMode::Update);
        match self.0.put_opts(&Path::from(name), content.into(), mode.into()).await {
            Ok(_) => Ok(true),
            Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Joins both conditions, because S3 and Azure compare the ETag, and Google Cloud Storage the
/// version. Each is the value of an HTTP header, so it contains no line break.
fn to_tag(e_tag: Option<&str>, version: Option<&str>) -> io::Result<String> {
    let e_tag = e_tag.ok_or_else(|| io::Error::other("there is no ETag"))?;
    Ok(version.map_or_else(|| e_tag.to_owned(), |version| format!("{e_tag}\n{version}")))
}

fn from_tag(tag: &str) -> UpdateVersion {
    let mut parts = tag.split('\n').map(str::to_owned);
    UpdateVersion { e_tag: parts.next(), version: parts.next() }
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

    #[test]
    fn update_has_the_etag_and_the_version_of_the_read() {
        for version in [None, Some("1700000000000000")] {
            let update = from_tag(&to_tag(Some("\"a b\""), version).unwrap());
            assert_eq!(update.e_tag.as_deref(), Some("\"a b\""));
            assert_eq!(update.version.as_deref(), version);
        }
    }
}
