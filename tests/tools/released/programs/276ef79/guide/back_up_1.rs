use futures::io::AllowStdIo;
use kontiki::Raft;

/// Writes a backup to a new file, which gets its name when it is complete.
async fn back_up(raft: &Raft, path: &str) -> Result<(), kontiki::Error> {
    let unfinished = format!("{path}.unfinished");
    let file = std::fs::File::create(&unfinished)?;
    raft.backup(&mut AllowStdIo::new(&file)).await?;
    file.sync_all()?;
    std::fs::rename(unfinished, path)?;
    Ok(())
}
