//! Error messages with their causes.

use std::error::Error;
use std::fmt;

use super::escape::Escaped;

/// Prints an error and its causes, separated by colons.
///
/// The errors of this library print only their own message. For example, a node with a full disk
/// stops because "writing the log failed". The cause is the [`source`](Error::source) of the error.
/// `{:#}` of the crate `anyhow` also prints the causes. So does `{:?}` of
/// [`kontiki::Error`](crate::Error), which makes it a good error type for `main`. The `Debug`
/// output of `ProposeError` and `ReadError` also names the variant.
///
/// The result is one line. Control characters are escaped, so that a name or a stored value in an
/// error cannot control a terminal or forge a line of a log.
///
/// ```
/// # use kontiki::{Chain, storage::StorageError};
/// let full = std::io::Error::other("no space left on device");
/// let error = StorageError::io("writing the log")(full);
/// assert_eq!(Chain(&error).to_string(), "writing the log failed: no space left on device");
/// ```
#[derive(Debug)]
#[expect(clippy::exhaustive_structs, reason = "callers build it by literal")]
pub struct Chain<'a>(pub &'a (dyn Error + 'static));

impl fmt::Display for Chain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Escaped(self.0))?;

        let mut error = self.0;
        while let Some(source) = error.source() {
            write!(f, ": {}", Escaped(source))?;
            error = source;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::StorageError;

    #[test]
    fn cause_cannot_forge_a_line() {
        let error = StorageError::io("writing")(std::io::Error::other("a\nERROR b"));
        assert_eq!(Chain(&error).to_string(), r"writing failed: a\nERROR b");
    }
}
