//! The resolver and the certificates use real files. The limit on descriptors affects the whole
//! process, so this program has only one test.

#![cfg(all(target_os = "linux", feature = "tls"))]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::sync::Arc;

use kontiki::runtime::{Smol, lookup_host};
use kontiki::tls::Tls;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[path = "../../../cli/src/certificates.rs"]
mod certificates;

#[test]
fn lack_of_descriptors_is_not_taken_for_another_fault() {
    lookup_names_the_cause();
    renewed_certificate_is_read_afterwards();
}

fn lookup_names_the_cause() {
    let runtime = Smol::new();
    let lookup = lookup_host(&runtime, "localhost:1");
    let error = without_descriptors(|| smol::future::block_on(lookup)).unwrap_err();
    assert_eq!(Errno::from_io_error(&error), Some(Errno::MFILE), "{error}");
}

fn renewed_certificate_is_read_afterwards() {
    let authority = certificates::Authority::new("a test").unwrap();
    let directory = tempfile::tempdir().unwrap();
    let mut names = vec!["n1.flags".to_owned()];
    authority.issue(directory.path(), names.clone(), 2100).unwrap();
    let tls = Tls::new("flags", directory.path());
    let client_config = || tls.rustls_configs().unwrap().0;
    let old = client_config();

    // Another length shows the change even if the time of the file stays the same.
    names.push("n1.example.com".to_owned());
    authority.issue(directory.path(), names, 2101).unwrap();

    assert!(Arc::ptr_eq(&old, &without_descriptors(client_config)));
    assert!(!Arc::ptr_eq(&old, &client_config()));
}

fn without_descriptors<T>(work: impl FnOnce() -> T) -> T {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
    let result = work();
    setrlimit(Resource::Nofile, limit).unwrap();
    result
}
