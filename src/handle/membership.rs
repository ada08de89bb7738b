//! Membership changes.

use super::Raft;
use crate::driver::{Call, ChangeRequest};
use crate::membership::{Change, ChangeOptions, Intent, Membership, MembershipError};

impl Raft {
    /// Changes the membership. Returns the new membership when it is in force.
    ///
    /// Every server accepts changes. The cluster executes one change at a time, and this call waits
    /// while another one is in progress. A leader that is removed transfers its leadership first.
    ///
    /// A change of the voters returns when a quorum of the new voters knows it. A removed server
    /// can then be deleted, and also after [`MembershipError::NotFound`] for a repeated removal.
    ///
    /// ```no_run
    /// use kontiki::{Change, MembershipError, NodeId, Raft};
    ///
    /// /// `raft.status().membership` lists the ids, names and addresses of the members.
    /// async fn remove(raft: &Raft, id: NodeId) -> Result<(), MembershipError> {
    ///     match raft.change_membership(Change::Remove(id)).await {
    ///         Ok(_) | Err(MembershipError::NotFound { .. }) => Ok(()),
    ///         Err(error) => Err(error),
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// The membership was not changed, unless the error is [`MembershipError::Unknown`] or
    /// [`MembershipError::Unconfirmed`]. Other errors are based on a membership that is at least as
    /// recent as the call. The call ends within
    /// [`Config::request_timeout`](crate::Config::request_timeout) and one tick.
    #[doc(alias("AddNonvoter", "AddVoter", "DemoteVoter", "RemoveServer", "add_learner"))]
    #[doc(alias("SyncRequestAddReplica", "SyncRequestDeleteReplica"))]
    pub async fn change_membership(&self, change: Change) -> Result<Membership, MembershipError> {
        self.change(change, ChangeOptions::default()).await
    }

    /// Changes the membership only if [`Membership::index`] is still `planned_on`.
    ///
    /// Therefore, two operators cannot overwrite each other's changes.
    ///
    /// # Errors
    ///
    /// Returns [`MembershipError::Superseded`] if the membership has changed, and the errors of
    /// [`change_membership`](Self::change_membership).
    #[doc(alias("change_membership_if", "prevIndex"))]
    pub async fn change_membership_from(
        &self,
        planned_on: u64,
        change: Change,
    ) -> Result<Membership, MembershipError> {
        let planned_on = Some(planned_on);
        self.change(change, ChangeOptions { planned_on, ..ChangeOptions::default() }).await
    }

    /// Returns the membership that a change would result in, without making it. For
    /// [`Change::SetTarget`], this is the result of its first step.
    ///
    /// [`Membership::target`] shows the voters after all new ones have caught up, and
    /// [`Membership::tolerated_failures`] how many of them may fail. To make the change only if the
    /// membership is still the same, pass the index of the result to
    /// [`change_membership_from`](Self::change_membership_from).
    ///
    /// ```no_run
    /// # use kontiki::{Change, Member, Raft};
    /// # async fn example(raft: &Raft, members: Vec<Member>) -> Result<(), kontiki::Error> {
    /// let change = Change::SetTarget(members);
    /// let next = raft.preview_membership_change(change.clone()).await?;
    /// for member in next.members().filter(|member| next.is_staging(member.id)) {
    ///     println!("{} must catch up before it votes", member.name);
    /// }
    /// println!("{} voters may fail afterwards", next.target().tolerated_failures());
    /// raft.change_membership_from(next.index(), change).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The same errors as those of [`change_membership`](Self::change_membership).
    pub async fn preview_membership_change(
        &self,
        change: Change,
    ) -> Result<Membership, MembershipError> {
        self.change(change, ChangeOptions { is_preview: true, ..ChangeOptions::default() }).await
    }

    /// Changes the membership if [`Membership::index`] is still `planned_on`, even if the leader
    /// could then not reach a quorum of the voters.
    ///
    /// The cluster then accepts no commands until enough of them return. If they never do, the data
    /// must be recovered with the `kontiki` CLI.
    ///
    /// The call returns at the commit, and does not wait until the new voters know it. Repeat a
    /// removal with [`change_membership`](Self::change_membership) before you delete the server.
    ///
    /// # Errors
    ///
    /// The same errors as those of [`change_membership_from`](Self::change_membership_from), except
    /// [`MembershipError::WouldLoseQuorum`] and [`MembershipError::Unconfirmed`].
    pub async fn force_membership_change(
        &self,
        planned_on: u64,
        change: Change,
    ) -> Result<Membership, MembershipError> {
        let planned_on = Some(planned_on);
        let options = ChangeOptions { planned_on, is_forced: true, ..ChangeOptions::default() };
        self.change(change, options).await
    }

    /// Lets the leader add a new witness after the last one was removed; see
    /// [`Change::AddWitness`].
    ///
    /// # Errors
    ///
    /// See [`MembershipError`].
    pub async fn add_witness(&self) -> Result<(), MembershipError> {
        self.change_membership(Change::AddWitness).await.map(drop)
    }

    /// Passes a change to the node. Retries until the request timeout while there is no leader, or
    /// while another change is in progress.
    async fn change(
        &self,
        change: Change,
        options: ChangeOptions,
    ) -> Result<Membership, MembershipError> {
        if !change.fits_messages() {
            return Err(MembershipError::TooLarge);
        }

        let call = |responder, deadline| {
            let intent = Intent::Plain(change.clone());
            let request = ChangeRequest { intent, options, responder, deadline };
            Call::Change(Box::new(request))
        };
        self.call_leader(call, MembershipError::retry, MembershipError::Unknown).await
    }
}
