//! `kontiki data` for a server with many groups.

use std::error::Error;
use std::path::Path;

use kontiki::host::{StoppedGroup, StoppedHost};
use kontiki::recovery::StoppedServer;
use kontiki::{GroupId, Membership};

use super::{Recover, check_others, new_cluster, print_next_steps};
use crate::skip::{self, Selection};

/// Prints the data of one group, or that of the server and the list of its groups.
pub(super) async fn inspect(
    host: &StoppedHost,
    directory: &Path,
    group: Option<u64>,
) -> Result<(), Box<dyn Error>> {
    if let Some(group) = group {
        let replica = host.group(GroupId(group)).await?;
        let prefix = format!("{}-", replica.id().to_string().replace('-', ""));
        return super::inspect(&replica, directory, &prefix).await;
    }

    // List the groups even if a snapshot of the server is corrupt, and report that afterwards.
    let server = host.server().await?;
    let result = super::inspect(&server, directory, SERVER_SNAPSHOT_PREFIX).await;
    for group in host.groups().await? {
        let last = match group.last {
            Some(last) => format!("last entry {last}"),
            None => "no data on this server".to_owned(),
        };
        println!("group       {} ({}), {last}", group.id, group.kind);
        print_data_loss(host, &group).await?;
    }
    result
}

pub(super) async fn recover(options: &Recover, host: StoppedHost) -> Result<(), Box<dyn Error>> {
    match options.group {
        Some(group) => recover_group(options, host.group(GroupId(group)).await?).await?,
        None if !options.skip.is_empty() => {
            return Err("select the group of the command with --group".into());
        }
        None => return recover_all(options, host).await,
    }
    host.close().await;
    Ok(())
}

/// Makes this replica the only one of its group. Without `--yes`, only prints the effects.
async fn recover_group(
    options: &Recover,
    mut replica: StoppedServer,
) -> Result<(), Box<dyn Error>> {
    let selection = skip::select(&mut replica, &options.skip).await?;
    if selection == Selection::AllSkippedBefore {
        println!("Nothing was changed.");
        return Ok(());
    }

    replica.ensure_majority_lost()?;

    super::print_data_loss(&replica);
    println!("This server has all entries of the group up to {}.", replica.last());
    if !options.yes {
        println!("It would be the only one with a replica.");
        println!("Nothing was changed. Run the command again with --yes.");
        return Ok(());
    }

    replica.recover(new_cluster()).await?;
    println!("It is the only one with a replica. Start it now. Others then get replicas, too.");
    Ok(())
}

/// Recovers a stopped multi-group server from quorum loss: it becomes the only server of a new
/// cluster, with all Raft groups of which it has data. Without `--yes`, only prints the effects.
async fn recover_all(options: &Recover, mut host: StoppedHost) -> Result<(), Box<dyn Error>> {
    // The server's own Raft log has the members of the cluster, and the list of groups.
    let server = host.server().await?;
    let id = server.id();
    let last_log_id = server.last();
    let members = server.membership().clone();

    // Check that the old cluster has no leader, and list its other servers. If an earlier recovery
    // was interrupted, none may be left.
    let has_others = server.others().next().is_some();
    let servers_to_reset =
        if has_others { check_others(options, &server).await? } else { Vec::new() };
    super::print_data_loss(&server);
    drop(server);

    // Report which groups the recovery keeps, and which it loses. A group without a last entry
    // has no data on this server.
    let (kept, lost): (Vec<_>, Vec<_>) =
        host.groups().await?.into_iter().partition(|group| group.last.is_some());
    for group in &kept {
        print_data_loss(&host, group).await?;
    }
    let verb = if options.yes { "is" } else { "would be" };
    println!(
        "server {id} has the list of groups up to {last_log_id}, and data of {} groups.",
        kept.len()
    );
    println!("It {verb} the only server of a new cluster with these groups.");
    print_lost_groups(&lost, &members);

    if options.yes {
        host.recover(new_cluster()).await?;
    }
    host.close().await;
    print_next_steps(options, id, &servers_to_reset);
    Ok(())
}

/// Lists the groups of which this server has no data, if any, and explains how to save them.
fn print_lost_groups(lost: &[StoppedGroup], members: &Membership) {
    if lost.is_empty() {
        return;
    }

    println!("It has no data of {} groups:", lost.len());
    for group in lost {
        println!("  {}", describe(group, members));
    }
    println!("If another server still has its disk, save these groups before you reset it.");
    println!("The page kontiki::guide::quorum_loss of the documentation explains how.");
}

async fn print_data_loss(host: &StoppedHost, group: &StoppedGroup) -> Result<(), Box<dyn Error>> {
    if group.last.is_some()
        && let Some(loss) = host.group(group.id).await?.data_loss()
    {
        println!("data loss   in group {}: {loss}", group.id);
    }
    Ok(())
}

/// Returns the number and the kind of a group, and the servers that should have its data.
fn describe(group: &StoppedGroup, members: &Membership) -> String {
    let name = |id| match members.member(id) {
        Some(server) if !server.name.is_empty() => server.name.clone(),
        Some(server) => server.address.clone(),
        None => id.to_string(),
    };
    let servers: Vec<String> = group.servers.iter().map(|id| name(*id)).collect();
    format!("{} ({}) on {}", group.id, group.kind, servers.join(", "))
}

/// The prefix of the snapshot files that belong to the server itself, not to one of its groups.
const SERVER_SNAPSHOT_PREFIX: &str = "00000000000000000000000000000000-";
