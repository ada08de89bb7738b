use kontiki::Host;

async fn restore(host: &Host) -> Result<(), kontiki::Error> {
    let results = host.restore("/backup/monday").await?;
    println!("{} groups were restored", results.done.len());
    for (group, reason) in &results.missing {
        eprintln!("group {group} was not restored: {reason}");
    }
    Ok(())
}
