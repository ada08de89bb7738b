use kontiki::{Change, MembershipError, NodeId, Raft};

/// `raft.status().membership` lists the ids, names and addresses of the members.
async fn remove(raft: &Raft, id: NodeId) -> Result<(), MembershipError> {
    match raft.change_membership(Change::Remove(id)).await {
        Ok(_) | Err(MembershipError::NotFound { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}
