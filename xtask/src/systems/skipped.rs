//! The tests that Wine cannot run. A fault that Windows has too does not belong here.

pub(super) struct Skipped {
    /// The name of the library or of the test target.
    pub(super) target: &'static str,
    /// Parts of the names of tests, as for `--skip`.
    pub(super) tests: &'static [&'static str],
    pub(super) reason: &'static str,
}

pub(super) const SKIPPED: &[Skipped] = &[
    Skipped {
        target: "api",
        tests: &["quic_on_smol::", "quic_on_tokio::", "quic_uses_its_options"],
        reason: QUIC,
    },
    Skipped { target: "conformance", tests: &["transports::quic::"], reason: QUIC },
    Skipped {
        target: "conformance",
        tests: &[
            "file_snapshots_on_real_disk::reader_outlives_its_snapshot",
            "real_disk::remove_leaves_open_files_readable",
            "real_disk::rename_replaces_its_target",
        ],
        reason: OPEN_FILES,
    },
    Skipped {
        target: "kontiki",
        tests: &["deleted_directories_are_noticed", "deleted_directory_is_created_again"],
        reason: OPEN_FILES,
    },
    Skipped {
        target: "kontiki_transport_quic",
        tests: &["address_without_response_is_skipped", "restarted_server_resets_old_connections"],
        reason: QUIC,
    },
];

const OPEN_FILES: &str = "Wine 8 cannot delete or replace an open file, as Windows 10 can on NTFS";
const QUIC: &str = "Wine 8 rejects the setup of quinn's UDP socket with WSAEOPNOTSUPP";
