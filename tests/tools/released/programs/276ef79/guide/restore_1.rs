use futures::io::AllowStdIo;
use kontiki::Raft;

async fn restore(raft: &Raft, path: &str) -> Result<(), kontiki::Error> {
    let at = raft.restore(Box::pin(AllowStdIo::new(std::fs::File::open(path)?))).await?;
    println!("restored at {at}");
    Ok(())
}
