//! The upgrade steps of the changelog, as replacements in the programs of the last release.

use std::path::Path;

use super::programs::list;
use crate::project::{read, write};

/// Each step is an old text and its replacement. `CHANGELOG.md` must have an entry for it.
const STEPS: [(&str, &str); 9] = [
    (".never_form_cluster()", ""),
    (".with_exact_paths()", ""),
    ("const FORMAT: Format = Format::MessagePack;", ""),
    ("{Bytes, Format, ", "{Bytes, "),
    ("Error, Format, ", "Error, "),
    (".reject_cross_site()", ""),
    ("ServerOptions::default()", "ServerOptions::in_memory()"),
    (
        "fn has_existing_data(&mut self) -> BoxResult<Option<bool>>",
        "fn has_existing_data(&mut self) -> BoxResult<bool>",
    ),
    ("Ok(Some(!self.current().data.is_empty()?))", "Ok(!self.current().data.is_empty()?)"),
];

/// Changes the examples and the guide in `sources`.
pub(super) fn apply(sources: &Path) -> Result<(), String> {
    apply_below(&sources.join("examples"))?;
    apply_below(&sources.join("docs/guide"))
}

fn apply_below(directory: &Path) -> Result<(), String> {
    for path in list(directory)? {
        if path.is_dir() {
            apply_below(&path)?;
        } else if path.extension().is_some_and(|extension| extension == "md" || extension == "rs") {
            let mut text = read(&path)?;
            for (old, new) in STEPS {
                text = text.replace(old, new);
            }
            write(&path, &text)?;
        }
    }
    Ok(())
}
