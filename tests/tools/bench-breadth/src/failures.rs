//! Counts the operations of a row that have failed.

use kontiki::{BoxError, Chain};

/// The number of failed operations, and one of their errors.
#[derive(Default)]
pub(crate) struct Failures {
    count: u64,
    example: Option<BoxError>,
}

impl Failures {
    /// Counts `result` if it is an error.
    pub(crate) fn record<T>(&mut self, result: Result<T, impl Into<BoxError>>) {
        if let Err(error) = result {
            self.count += 1;
            self.example.get_or_insert_with(|| error.into());
        }
    }

    /// Adds the failures of another client.
    pub(crate) fn merge(&mut self, other: Self) {
        self.count += other.count;
        self.example = self.example.take().or(other.example);
    }

    /// Returns the number of failed operations.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Prints an indented line if an operation has failed. `operations` is a noun in the plural.
    pub(crate) fn print(&self, operations: &str) {
        if let Some(error) = &self.example {
            println!("    {} {operations} failed, for example: {}", self.count, Chain(&**error));
        }
    }
}
