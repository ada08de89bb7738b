//! Prints the state of the cluster.

use kontiki::{Member, Raft, Role, Status};
use kontiki_examples::output::{Failure, say};

use crate::cluster::Cluster;

/// Prints the members and commands to try, and then all changes, until a node fails.
pub(crate) async fn run(cluster: &Cluster) -> Result<(), Failure> {
    let leader = cluster.leader().await?;
    say(format_args!("Open http://{}/ui/raft in a browser.\n", cluster.settings[0].http));
    say(table(&cluster.raft(leader)?.status()));
    say(hints(cluster));

    print_changes(cluster).await
}

/// Prints each change of the leader or the membership, until a node fails.
async fn print_changes(cluster: &Cluster) -> Result<(), Failure> {
    let nodes: Vec<&Raft> =
        cluster.running.iter().flatten().map(|running| running.node.raft()).collect();
    let mut watches: Vec<_> = nodes.iter().map(|raft| raft.watch()).collect();
    let mut last = String::new();

    loop {
        let statuses: Vec<Status> = nodes.iter().map(|raft| raft.status()).collect();
        if let Some(reason) = statuses.iter().find_map(|status| status.stop_reason.clone()) {
            return Err(reason.into());
        }

        // A replaced leader may not have stepped down yet. The current one has the highest term.
        let leaders = statuses.iter().filter(|status| status.can_serve);
        let line = leaders.max_by_key(|status| status.term).and_then(describe);
        if let Some(line) = line
            && line != last
        {
            say(&line);
            last = line;
        }

        let changes = watches.iter_mut().map(|watch| Box::pin(watch.changed()));
        futures::future::select_all(changes).await;
    }
}

fn describe(status: &Status) -> Option<String> {
    let leader = status.membership.member(status.leader?)?;
    let mut members: Vec<_> =
        status.membership.members().map(|member| member.name.as_str()).collect();
    members.sort_unstable();
    let voters = status.membership.voters().count();
    Some(format!(
        "term {}: {} leads {} (voters: {voters})",
        status.term,
        leader.name,
        members.join(", ")
    ))
}

/// Formats the members like Nomad's command `operator raft list-peers`.
pub(crate) fn table(status: &Status) -> String {
    let mut rows =
        vec![["Node", "ID", "Address", "State", "Voter", "RaftProtocol"].map(str::to_owned)];
    let mut members: Vec<&Member> = status.membership.members().collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    for member in members {
        let state = if status.leader == Some(member.id) { "leader" } else { "follower" };
        let voter = (member.role == Role::Voter).to_string();
        let name = format!("{}.global", member.name);
        rows.push([
            name,
            member.id.to_string(),
            member.address.clone(),
            state.into(),
            voter,
            "3".into(),
        ]);
    }

    // Pad each cell to the width of its column.
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..6).map(width).collect();
    let line = |row: &[String; 6]| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

fn hints(cluster: &Cluster) -> String {
    let addresses: Vec<&str> = cluster.settings.iter().map(|node| node.http.as_str()).collect();
    let http = addresses[1];
    format!(
        "\nTry these commands on any node ({}):\n  \
         curl '{http}/v1/operator/raft/configuration?pretty'\n  \
         curl -X PUT --data hello {http}/kv/greeting\n  \
         curl {http}/kv/greeting\n  \
         curl -X PUT '{http}/v1/operator/raft/transfer-leadership?address={}'\n\
         Press Ctrl-C to shut down all nodes.\n",
        addresses.join(", "),
        cluster.settings[2].peer
    )
}
