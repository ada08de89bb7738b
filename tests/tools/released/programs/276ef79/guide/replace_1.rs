use kontiki::{Change, Member, Raft, Role};

async fn replace(raft: &Raft, new: &[&str]) -> Result<(), kontiki::Error> {
    let members = raft.status().membership;
    let mut voters = Vec::new();
    for address in new {
        let member = members.member_at(address).ok_or("a server has not joined yet")?;
        voters.push(Member { role: Role::Voter, ..member.clone() });
    }
    let change = Change::SetTarget(voters);
    // Changes nothing yet.
    let next = raft.preview_membership_change(change.clone()).await?;
    println!("{} voters may fail afterwards", next.target().tolerated_failures());
    raft.change_membership_from(next.index(), change).await?;
    Ok(())
}
