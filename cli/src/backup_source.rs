//! Opens the backup that an argument names.

use std::io;
use std::path::Path;

use kontiki::runtime::ByteReader;
use smol::Unblock;
use smol::fs::File;

use crate::progress::{self, Counted};

/// The name of a file that stands for the standard input or output.
pub(crate) const STANDARD_STREAM: &str = "-";

/// Returns a reader that shows its progress.
pub(crate) async fn open(path: &Path) -> Result<ByteReader, String> {
    if path == STANDARD_STREAM {
        let reader = Unblock::new(io::stdin());
        return Ok(Box::pin(Counted { reader, bar: progress::bar(None) }));
    }

    let failed = |error| format!("{}: {error}", path.display());
    let reader = File::open(path).await.map_err(failed)?;
    let metadata = reader.metadata().await.map_err(failed)?;
    // A pipe has no length.
    let length = metadata.is_file().then_some(metadata.len());
    Ok(Box::pin(Counted { reader, bar: progress::bar(length) }))
}
