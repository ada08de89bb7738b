//! Counts how often the library is compiled, which takes much of the time of CI.
//!
//! Each profile and each set of features needs its own compilation. The compiler lists its inputs
//! and outputs in a file `kontiki-HASH.d` below `target/PROFILE/build/kontiki`, which it writes
//! again each time.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

pub(super) struct Compilations {
    target: PathBuf,
    since: SystemTime,
    /// The compilations, by the path and the modification time of their list.
    seen: BTreeMap<(PathBuf, SystemTime), Kind>,
}

impl Compilations {
    #[expect(clippy::disallowed_methods, reason = "the time is compared with that of real files")]
    pub(super) fn from_now() -> Result<Self, String> {
        let target = crate::project::target()?;
        Ok(Self { target, since: SystemTime::now(), seen: BTreeMap::new() })
    }

    /// Adds the compilations since the last call.
    pub(super) fn update(&mut self) {
        let profiles = entries(&self.target);
        let builds = profiles.flat_map(|profile| entries(&profile.join("build/kontiki")));
        let files = builds.flat_map(|build| entries(&build.join("out")));
        for file in files.filter(|file| is_list(file)) {
            if let Ok(modified) = file.metadata().and_then(|metadata| metadata.modified())
                && modified >= self.since
                && let Ok(list) = fs::read_to_string(&file)
                && let Some(kind) = Kind::of(&list)
            {
                self.seen.insert((file, modified), kind);
            }
        }
    }

    pub(super) fn count(&self, kind: Kind) -> usize {
        self.seen.values().filter(|seen| **seen == kind).count()
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Kind {
    Build,
    TypeCheck,
    UnitTests,
}

impl Kind {
    /// Returns `None` for the CLI, which has the same name as the library.
    fn of(list: &str) -> Option<Self> {
        if !list.contains("lib.rs") {
            None
        } else if list.contains(".rlib:") {
            Some(Self::Build)
        } else if list.contains(".rmeta:") {
            Some(Self::TypeCheck)
        } else {
            Some(Self::UnitTests)
        }
    }
}

fn is_list(file: &Path) -> bool {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with("kontiki-") && name.ends_with(".d")
}

/// Returns the entries of a directory, or none if it does not exist.
fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::Kind;

    #[test]
    fn outputs_show_the_kind_of_a_compilation() {
        let build = "libkontiki-1.rlib: src/lib.rs\nlibkontiki-1.rmeta: src/lib.rs\n";
        assert_eq!(Kind::of(build), Some(Kind::Build));
        assert_eq!(Kind::of("libkontiki-2.rmeta: src/lib.rs\n"), Some(Kind::TypeCheck));
        assert_eq!(Kind::of("kontiki-3: src/lib.rs\n"), Some(Kind::UnitTests));
        assert_eq!(Kind::of("kontiki-4: cli/src/main.rs\n"), None);
    }
}
