use kontiki::NodeId;
use kontiki::host::{GroupError, Host};

async fn fill(host: &Host, new: NodeId) -> Result<(), GroupError> {
    loop {
        let groups = host.groups();
        let count = |server| groups.iter().filter(|group| group.servers.contains(&server)).count();
        let all = groups.iter().flat_map(|group| group.servers.iter().copied());
        let Some(fullest) = all.max_by_key(|server| count(*server)) else { return Ok(()) };
        if count(fullest) <= count(new) + 1 {
            return Ok(());
        }
        let mut others = groups.iter().filter(|group| !group.servers.contains(&new));
        let Some(group) = others.find(|group| group.servers.contains(&fullest)) else {
            return Ok(());
        };
        let replace = |server: &NodeId| if *server == fullest { new } else { *server };
        let servers: Vec<NodeId> = group.servers.iter().map(replace).collect();
        loop {
            match host.place(group.id, &servers).await {
                Err(GroupError::Pending { .. }) => {} // after a minute, if the group is large
                result => break result?,
            }
        }
    }
}
