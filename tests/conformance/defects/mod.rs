//! Defective implementations. Each must fail the case for the requirement that it violates.

mod disks;
mod flush_only;
mod logs;
mod machines;
mod naive_log;
mod naive_transport;
mod runtimes;
mod snapshots;
mod sockets;
mod transports;
mod wrappers;

use std::sync::Arc;

use kontiki_conformance::{Case, Fixture};

/// Checks that each of the named cases fails with a message that contains the given text.
fn assert_fails<F: Fixture + ?Sized>(
    cases: &[Case<F>],
    fixture: impl Fn() -> Arc<F>,
    names: &[(&str, &str)],
) {
    for (name, text) in names {
        let case = cases.iter().find(|case| case.name() == *name).unwrap();
        let violation = case.check(&fixture()).expect_err(name).to_string();
        assert!(violation.contains(text), "{name}: {violation}");
    }
}

/// Checks that exactly the named cases fail.
fn assert_only_fails<F: Fixture + ?Sized>(
    cases: &[Case<F>],
    fixture: impl Fn() -> Arc<F>,
    names: &[&str],
) {
    let failed = cases.iter().filter(|case| case.check(&fixture()).is_err());
    assert_eq!(failed.map(Case::name).collect::<Vec<_>>(), names);
}
