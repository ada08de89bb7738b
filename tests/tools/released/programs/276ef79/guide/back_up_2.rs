use kontiki::Host;

async fn back_up(host: &Host) -> Result<(), kontiki::Error> {
    let results = host.backup("/backup/monday").await?;
    for (group, reason) in &results.missing {
        eprintln!("group {group} is missing: {reason}");
    }
    Ok(())
}
