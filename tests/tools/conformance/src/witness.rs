//! Tests for [`Witness`]: the store of the tiebreaker between two servers.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use kontiki::witness::Witness;

use super::{CaseResult, Fixture, PASSED, Required as _, Violation};

/// Creates the store under test.
///
/// The cases expect current reads and correct results, although a node tolerates others. They
/// cannot test whether a replacement survives a power failure or a failover.
pub trait WitnessFixture: Fixture {
    /// Connects to the store, which is empty at first. Each call returns another client.
    fn witness(&self) -> Arc<dyn Witness>;
}

suite! {
    ($)
    /// Creates a test for each requirement of [`Witness`](kontiki::witness::Witness). Takes an
    /// expression that returns a [`WitnessFixture`](crate::WitnessFixture).
    witness_tests, witness, WitnessFixture;

    self {
        /// Each client reads the last content of each object, and `None` for a missing one.
        objects_are_shared_and_separate,
        /// Without a tag, `replace` returns `false` if the object exists.
        existing_object_is_not_created,
        /// With an old or an invented tag, `replace` does not succeed. This includes a repeated
        /// request, and an object that does not exist.
        wrong_tag_changes_nothing,
        /// Of concurrent replacements with the same tag, at most one succeeds.
        eight_writers_lose_nothing,
    }
}

async fn execute(
    _: Arc<dyn WitnessFixture>,
    case: impl Future<Output = CaseResult> + Send,
) -> CaseResult {
    case.await
}

/// Returns the content and the tag of an object that must exist.
async fn read(store: &dyn Witness, name: &str) -> Result<(Bytes, String), Violation> {
    store.read(name).await.required("`read`")?.required("an object is missing")
}

async fn read_content(store: &dyn Witness, name: &str) -> Result<Bytes, Violation> {
    let (content, _) = read(store, name).await?;
    Ok(content)
}

/// Creates or replaces an object, and returns its new tag.
async fn write(store: &dyn Witness, name: &str, content: &[u8]) -> Result<String, Violation> {
    let tag = store.read(name).await.required("`read`")?.map(|(_, tag)| tag);
    let written = store.replace(name, tag.as_deref(), Bytes::copy_from_slice(content)).await;
    ensure!(written.required("`replace`")?, "`replace` has rejected the current tag");

    let (_, new_tag) = read(store, name).await?;
    Ok(new_tag)
}

async fn objects_are_shared_and_separate(fixture: Arc<dyn WitnessFixture>) -> CaseResult {
    let writer = fixture.witness();
    let reader = fixture.witness();
    let long_name = "f".repeat(64);
    let binary = Vec::from_iter(0..=255);
    ensure!(writer.read("a").await.required("`read`")?.is_none(), "a missing object was read");

    let contents =
        [("a", &b"first"[..]), ("a-1", b"other"), (&long_name, &binary), ("a", b"second")];
    for (name, content) in contents {
        write(&*writer, name, content).await?;
    }

    // The first content was overwritten.
    for (name, content) in &contents[1..] {
        ensure!(
            read_content(&*reader, name).await? == content,
            "object {name} has another content"
        );
    }
    PASSED
}

async fn existing_object_is_not_created(fixture: Arc<dyn WitnessFixture>) -> CaseResult {
    let creator = fixture.witness();
    let rival = fixture.witness();
    write(&*creator, "a", b"first").await?;

    let created = rival.replace("a", None, "second".into()).await.required("`replace`")?;
    ensure!(
        !created && read_content(&*creator, "a").await? == "first",
        "an object was created again"
    );
    PASSED
}

async fn wrong_tag_changes_nothing(fixture: Arc<dyn WitnessFixture>) -> CaseResult {
    let store = fixture.witness();
    let first = write(&*store, "a", b"1").await?;
    let second = write(&*store, "a", b"2").await?;
    write(&*store, "a", b"3").await?;

    for (name, tag) in [("a", &*first), ("a", &second), ("a", "99"), ("a", "\"99\""), ("b", &first)]
    {
        // A store may also reject a tag with an error.
        let is_replaced = store.replace(name, Some(tag), "2".into()).await.unwrap_or(false);
        ensure!(!is_replaced, "object {name} was replaced with the tag {tag}");
    }

    ensure!(
        read_content(&*store, "a").await? == "3",
        "a rejected replacement has changed the object"
    );
    ensure!(store.read("b").await.required("`read`")?.is_none(), "a tag has created an object");
    PASSED
}

async fn eight_writers_lose_nothing(fixture: Arc<dyn WitnessFixture>) -> CaseResult {
    write(&*fixture.witness(), "a", b"first").await?;
    let writers = (0..8).map(|writer| replace_often(fixture.witness(), writer));
    let replaced = try_join_all(writers).await?.concat();
    ensure!(!replaced.is_empty(), "no replacement has succeeded");
    let different: BTreeSet<&Bytes> = replaced.iter().collect();
    ensure!(different.len() == replaced.len(), "two writers have replaced the same content");
    PASSED
}

/// Returns the contents that this writer has replaced.
async fn replace_often(store: Arc<dyn Witness>, writer: u8) -> Result<Vec<Bytes>, Violation> {
    let mut replaced = Vec::new();
    for round in 0..25 {
        let (old, tag) = read(&*store, "a").await?;
        let new = Bytes::from(vec![writer, round]);
        let is_replaced = store.replace("a", Some(&tag), new).await.required("`replace`")?;
        if is_replaced {
            replaced.push(old);
        }
    }
    Ok(replaced)
}
