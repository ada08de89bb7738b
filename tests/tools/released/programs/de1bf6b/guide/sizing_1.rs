use kontiki::{Builder, storage::FileStoreConfig};

fn for_a_small_machine<H>(builder: Builder<H>) -> Builder<H> {
    let mut files = FileStoreConfig::default();
    files.segment_bytes = 8 << 20;
    builder.store_config(files).configure(|config| {
        config.limit_memory(32 << 20);
        config.snapshot_after_bytes = 32 << 20;
        config.max_log_bytes = 256 << 20;
        config.max_trailing_bytes = 64 << 20;
    })
}
