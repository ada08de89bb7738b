//! The data versions that change what this crate proposes.
//!
//! Compare them with [`Version::includes`], never by their numbers: data version 10 has no
//! envelopes, so it includes none of these versions.

use kontiki::Version;

/// Adds envelopes and migrations.
pub(crate) const ENVELOPES: Version = data_version(7);
/// Adds the history, and the checks of migrations.
pub(crate) const HISTORY: Version = data_version(8);
/// Adds the migration that a command needs, and the scripts with which members were seen.
pub(crate) const NEEDS: Version = data_version(9);
/// Makes migrations enforce foreign keys, keeps every value of typed commands and responses, and
/// limits the rows of a cleanup.
pub(crate) const EXACT_RESULTS: Version = data_version(11);

const fn data_version(kontiki: u32) -> Version {
    Version { kontiki, application: 0 }
}
