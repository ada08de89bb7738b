//! The results of a call with several commands.

use crate::results::operations::{Applied, ProposeError};

/// The result of each command of a call, in the same order.
pub(super) type Results = Vec<Result<Applied, ProposeError>>;

/// Returns the number of applied commands before the first failure.
pub(super) fn count_applied(results: &[Result<Applied, ProposeError>]) -> usize {
    let is_applied = |result: &&Result<Applied, ProposeError>| {
        matches!(result, Ok(_) | Err(ProposeError::AlreadyApplied))
    };
    results.iter().take_while(is_applied).count()
}

/// Returns the result of an atomic batch with one command.
pub(super) fn only(results: Results) -> Result<Applied, ProposeError> {
    results.into_iter().next().expect("each command has a result")
}
