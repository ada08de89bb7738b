//! Distinguishes failures of the state machine's disk from commands that it cannot apply. An
//! operator may skip a command that no server can apply. The same advice after a full disk would
//! make the operator discard a valid, committed command.

use std::error::Error;
use std::io;
use std::sync::Arc;

use crate::error::StopReason;
use crate::state::machine::BoxError;
use crate::storage::StorageError;

/// Returns whether an error of the state machine, or one of its causes, comes from a disk or a
/// database.
pub(crate) fn is_disk_failure(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        use io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        // Not every `io::Error` comes from a disk: for a malformed command, decoders return kinds
        // such as `InvalidData`, without an OS error code.
        return error.raw_os_error().is_some()
            || matches!(error.kind(), QuotaExceeded | ReadOnlyFilesystem | StorageFull)
            // `io::Error::source` skips the wrapped error itself, so use `get_ref`.
            || error.get_ref().is_some_and(|inner| is_disk_failure(inner));
    }

    // Transparent wrappers, such as `anyhow::Error`, hide the type of the wrapped error, so also
    // match its message.
    let text = error.to_string();
    error.is::<StorageError>()
        || text.contains("(os error ")
        || text.starts_with("the store failed: ")
        || error.source().is_some_and(is_disk_failure)
}

/// Returns the reason with which the node stops after a disk failure. `problem` says what has
/// failed, and why.
pub(crate) fn disk_failed(problem: &str) -> StopReason {
    let text = format!(
        "{problem}; free space or repair the disk, and start again (only if all servers stop here \
         although their disks are healthy, see kontiki::guide::skip_command)"
    );
    StorageError::Other(Arc::from(BoxError::from(text))).into()
}

/// Returns the reason with which the node stops after `error`, whether or not a disk has caused it.
pub(crate) fn machine_failed(problem: String, error: &BoxError) -> StopReason {
    if is_disk_failure(&**error) {
        disk_failed(&problem)
    } else {
        StopReason::StateMachine(problem.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the query failed")]
    struct Query(#[source] BoxError);

    #[derive(Debug, thiserror::Error)]
    #[error(transparent)]
    struct Transparent<E>(E);

    #[test]
    fn failures_of_disks_are_found_in_all_causes() {
        let database = || StorageError::Other(Arc::from(BoxError::from("database is full")));
        let cases: [(fn() -> BoxError, bool); 6] = [
            (|| io::Error::from_raw_os_error(28).into(), true),
            (|| io::Error::from(io::ErrorKind::StorageFull).into(), true),
            (|| StorageError::Poisoned.into(), true),
            (|| io::Error::from(io::ErrorKind::UnexpectedEof).into(), false),
            (|| io::Error::new(io::ErrorKind::InvalidData, "no number").into(), false),
            (|| "unknown command".into(), false),
        ];
        for (error, expected) in cases {
            assert_eq!(is_disk_failure(&*error()), expected, "{}", error());
            assert_eq!(is_disk_failure(&Query(error())), expected, "{}", error());
            assert_eq!(is_disk_failure(&io::Error::other(error())), expected, "{}", error());
        }
        assert!(is_disk_failure(&Query(database().into())));
        assert!(is_disk_failure(&Transparent(database())));
        assert!(is_disk_failure(&Transparent(io::Error::from_raw_os_error(28))));
        assert!(!is_disk_failure(&Transparent(io::Error::from(io::ErrorKind::UnexpectedEof))));
    }
}
