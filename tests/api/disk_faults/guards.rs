//! Servers that start without their volume.

use kontiki::StartError;
use kontiki::storage::StorageError;

use super::{refusal, write};
use crate::machines::{run, start};

#[test]
fn start_needs_the_marker_file_and_never_creates_it() {
    run(|machines| async move {
        let builder = || machines.notes(1).single_server().require_marker_file("mounted");
        let of_node = builder().start().await.unwrap_err();
        let of_host = machines.notes_host(1).require_marker_file("mounted").start().await;
        for error in [of_node, of_host.unwrap_err()] {
            let StartError::DataDir { source, .. } = error else { panic!("{error}") };
            assert!(matches!(source, StorageError::MarkerMissing { .. }), "{source}");
        }
        for moved in ["keep", "new-cluster", "log/mounted", "snapshots/mounted"] {
            let reason = refusal(builder().require_marker_file(moved)).await;
            assert!(reason.contains("must name a file"), "{reason}");
        }
        assert!(!machines.sim.exists(1, "data"));
        machines.write_files(1, "data", vec![("mounted".to_owned(), Vec::new())]).await;
        write(&start(builder()).await, "+first").await;
    });
}
