use futures::io::AllowStdIo;
use kontiki::Raft;

/// Writes a backup to a new file, which gets its name when it is complete.
async fn back_up(raft: &Raft, path: &str) -> Result<(), kontiki::Error> {
    let unfinished = format!("{path}.unfinished");
    let file = std::fs::File::create(&unfinished)?;
    let write = async {
        raft.backup(&mut AllowStdIo::new(&file)).await?;
        file.sync_all()?;
        Ok(std::fs::rename(&unfinished, path)?)
    };
    // Otherwise, a full disk would stay full.
    write.await.inspect_err(|_| drop(std::fs::remove_file(&unfinished)))
}
