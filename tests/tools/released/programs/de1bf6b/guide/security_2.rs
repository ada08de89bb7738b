use kontiki::{Builder, JoinPolicy};

fn restrict<H>(builder: Builder<H>) -> std::io::Result<Builder<H>> {
    let secret = kontiki::read_text("/etc/flags/join-secret")?; // at least 16 random bytes
    let policy = JoinPolicy::new()
        .with_secret(secret)
        .with_approval(|member| member.name.starts_with("db-"));
    Ok(builder.configure(|config| config.join_policy = policy))
}
