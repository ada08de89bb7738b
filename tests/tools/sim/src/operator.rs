//! The actions of operators: they change the membership, transfer leadership, and readmit servers
//! that have lost their data. Some of this uses the HTTP API.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fastrand::Rng;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _, Cursor};
use kontiki::membership::AutopilotConfig;
use kontiki::runtime::{Net as _, Runtime as _};
use kontiki::{
    Change, JoinError, Member, Membership, MembershipError, NodeId, Raft, RaftRole, TransferError,
};

use crate::checker::Invariant;
use crate::client::Client;
use crate::cluster::{Cluster, State, http_address};
use crate::options::Kind;
use crate::random::{Stream, stream};
use crate::releases::NEWEST_RELEASE;

impl Cluster {
    /// Runs an action of an operator in the background.
    pub(crate) fn operate(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        self.operators.fetch_add(1, Ordering::Relaxed);
        let cluster = Arc::clone(self);
        self.sim.process(0).spawn(Box::pin(async move {
            work.await;
            cluster.operators.fetch_sub(1, Ordering::Relaxed);
        }));
    }

    /// Requests a membership change from a random server, once.
    pub(crate) async fn change(&self, change: Change) -> Result<(), MembershipError> {
        while self.holds_changes.load(Ordering::Relaxed) {
            self.wait_election_timeout().await;
        }
        self.request_change(change).await
    }

    /// Requests a membership change from a random server, and checks the result. Unlike
    /// [`change`](Self::change), it does not wait while `holds_changes` is set.
    ///
    /// Returns `Unknown` also if no server is available.
    pub(crate) async fn request_change(&self, change: Change) -> Result<(), MembershipError> {
        let Some(raft) = self.any_server() else { return Err(MembershipError::Unknown) };
        let known_index = self.checker.membership().index();
        self.checker.note(|| format!("operator requests {change:?} from server {}", raft.id()));
        // A change may begin with a leadership transfer, so the checker must permit one.
        self.checker.transfer_requested();
        let request_id = self.checker.change_requested(&change);
        let began = self.sim.elapsed();

        let result = self.call_change_membership(&raft, &change).await;

        // If the change was a removal and the server is gone, tell the checker.
        self.report_removal(&change, &result);
        self.check_not_stale(known_index, &result).await;
        // Check the outcome. `sometimes` only counts a situation for the coverage report.
        match &result {
            Ok(after) => self.check_change(&raft, &change, after).await,
            Err(MembershipError::Unknown) => {
                self.checker.sometimes("the outcome of a membership change stayed unknown");
                self.checker.outcome_unknown(raft.id(), began, || format!("{change:?}"));
            }
            // The change is in effect, but no quorum of the voters has confirmed it yet.
            Err(MembershipError::Unconfirmed) => {
                self.checker.sometimes("the voters did not confirm a change in time");
            }
            Err(error) => {
                if matches!(error, MembershipError::WouldLoseQuorum { .. }) {
                    self.checker.sometimes("a change without a reachable majority was rejected");
                }
                self.checker.sometimes("a membership change was rejected");
                self.checker.change_rejected(request_id);
            }
        }
        result.map(drop)
    }

    /// Calls `change_membership` with a time limit, and counts the change as pending meanwhile.
    async fn call_change_membership(
        &self,
        raft: &Raft,
        change: &Change,
    ) -> Result<Membership, MembershipError> {
        self.requested_changes.fetch_add(1, Ordering::Relaxed);
        let result = self.call(raft.id(), "change", raft.change_membership(change.clone())).await;
        self.requested_changes.fetch_sub(1, Ordering::Relaxed);

        // A call that has not returned in time may still take effect.
        let result = result.unwrap_or(Err(MembershipError::Unknown));
        self.checker.note(|| {
            let result = result.as_ref().map(Membership::index);
            format!("operator receives the result of {change:?}: {result:?}")
        });
        result
    }

    /// Informs the checker if a result tells the operator that a server is no longer a member.
    fn report_removal(&self, change: &Change, result: &Result<Membership, MembershipError>) {
        let id = match change {
            Change::Remove(id) | Change::RemoveWithWitness(id) => *id,
            Change::Replace { old, .. } => *old,
            _ => return,
        };
        let is_gone = match result {
            Ok(_) => true,
            Err(error) => *error == MembershipError::NotFound { id },
        };
        if is_gone {
            self.checker.removal_reported(id);
        }
    }

    /// Reports a successful change, and tests that the servers act on the new membership.
    async fn check_change(&self, raft: &Raft, change: &Change, after: &Membership) {
        self.checker.sometimes("a membership was changed");
        if self.options.has(Kind::Membership) {
            self.checker.sometimes("an operator changed the members");
        }
        self.checker.change_reported(change, after);
        self.checker.change_confirmed(after);

        self.request_impossible_change().await;
        if let Change::Remove(removed) = change
            && after.member(*removed).is_none()
        {
            self.try_to_add_removed(raft, *removed).await;
        }
    }

    /// Checks that a membership request was not decided on a stale membership.
    ///
    /// `known_index` is the index of the newest membership at the time of the request. That
    /// membership or a later one must justify the result.
    async fn check_not_stale(
        &self,
        known_index: u64,
        result: &Result<Membership, MembershipError>,
    ) {
        let justifies_result = |membership: &Membership| match result {
            Ok(after) => after.index() >= known_index,
            Err(MembershipError::AddressTaken { address, id }) => {
                membership.member(*id).is_some_and(|member| member.address == *address)
            }
            Err(MembershipError::NameTaken { name, id }) => {
                membership.member(*id).is_some_and(|member| member.name == *name)
            }
            Err(MembershipError::NotFound { id }) => membership.member(*id).is_none(),
            Err(MembershipError::AlreadyHasRole { id, role }) => {
                membership.member(*id).is_some_and(|member| member.role == *role)
            }
            Err(MembershipError::Superseded { now }) => membership.index() == *now,
            // Other errors are not compared with a membership.
            Err(_) => true,
        };
        let is_justified = || self.checker.is_true_since(known_index, justifies_result);
        if is_justified() {
            return;
        }

        // The checker receives new memberships with a short delay.
        self.wait_election_timeout().await;
        if !is_justified() {
            let what =
                format!("the result belongs to a membership before {known_index}: {result:?}");
            self.checker.violated(Invariant::MembershipSafety, what);
        }
    }

    /// Requests an impossible change based on the newest membership. The error shows which
    /// membership the server considers the newest.
    async fn request_impossible_change(&self) {
        let Some(raft) = self.any_server() else { return };
        let known_index = self.checker.membership().index();
        let impossible = Change::Promote(NodeId::from(u64::from(u16::MAX)));
        let result = raft.change_membership_from(known_index, impossible).await;
        self.check_not_stale(known_index, &result).await;
    }

    /// Tries to add a removed server with its old id, which must be rejected.
    async fn try_to_add_removed(&self, raft: &Raft, removed: NodeId) {
        let again = Member::learner(removed, "server-again:1").with_name("again");
        match raft.change_membership(Change::Add(again)).await {
            Err(MembershipError::UsedId { .. }) => {
                self.checker.sometimes("a removed server was rejected with its old id");
            }
            Err(_) => {}
            Ok(after) => {
                let what = format!("{removed} was removed, but could join again: {after:?}");
                self.checker.violated(Invariant::MembershipSafety, what);
            }
        }
    }

    /// Requests a leadership transfer at the server `via`, and checks the result.
    pub(crate) async fn transfer(&self, via: u64, to: NodeId) {
        let Some(raft) = self.raft(via) else { return };
        self.checker
            .note(|| format!("operator requests a transfer to {to} from server {}", raft.id()));
        self.checker.transfer_requested();

        let since = self.checker.newest_term();
        let began = self.sim.elapsed();
        let result = self.call(raft.id(), "transfer", raft.transfer_leadership(to)).await;
        let result = result.unwrap_or(Err(TransferError::Unknown));
        self.checker
            .note(|| format!("operator receives the result of the transfer to {to}: {result:?}"));

        // A server that was paused may report an earlier leadership of the target.
        if result.is_ok() && !self.checker.was_paused(raft.id(), began) {
            self.checker.transfer_reported(since, to);
        }
        self.checker.sometimes(match result {
            Ok(()) => "leadership was transferred",
            Err(TransferError::TimedOut) => "a leadership transfer timed out",
            Err(_) => "a leadership transfer was rejected",
        });
    }

    /// Takes a backup at server `from`, and restores it through server `to` after `after_ms`.
    pub(crate) async fn restore(&self, from: u64, to: u64, after_ms: u64) {
        // A restore sends the backup through the log in parts, and commands are rejected meanwhile.
        // Skip large states, which would block the clients for too long.
        let parts = self.options.state_bytes / self.options.config().max_command_bytes;
        if parts > MAX_PARTS {
            return;
        }

        let Some(source) = self.raft(from) else { return };
        let mut backup = Vec::new();
        let committed = self.checker.committed();
        let Ok(last) = source.backup(&mut backup).await else { return };
        // Like a linearizable read, a backup must contain all that was committed before it began.
        self.checker.read(source.id(), committed, last.index);

        let process = self.sim.process(0);
        process.timer(process.now() + Duration::from_millis(after_ms)).await;

        let Some(target) = self.raft(to) else { return };
        self.checker.restoration_begun(Duration::from_millis(after_ms));
        match target.restore(Box::pin(Cursor::new(backup))).await {
            Ok(at) => self.checker.restore_reported(at),
            Err(_) => self.checker.sometimes("a backup could not be restored"),
        }
    }

    /// Lets server `n` join the cluster, and retries until it succeeds. Returns `false` if its id
    /// can no longer join, because the cluster has removed it or the server has lost its data.
    pub(crate) async fn admit(self: &Arc<Self>, n: u64) -> bool {
        let addresses: Vec<String> = self
            .options
            .servers()
            .filter(|&other| other != n)
            .map(|other| self.address(other))
            .collect();
        let id = self.wait_for_id(n).await;

        // A server that loses its data gets another id.
        while self.id(n) == id {
            let Some(raft) = self.raft(n) else {
                self.wait_election_timeout().await;
                continue;
            };
            match self.request_join(&raft, id, &addresses).await {
                Ok(()) => {
                    self.checker.sometimes("a server joined");
                    self.checker.join_reported(id);
                    // A client uses the new member at once.
                    self.spawn_early_client(n, &raft);
                    return true;
                }
                Err(JoinError::AlreadyInitialized) => return true,
                Err(JoinError::Rejected { source: MembershipError::UsedId { .. }, .. }) => {
                    self.check_was_removed(id).await;
                    return false;
                }
                // Remove the cause of the rejection if an operator can, and retry.
                Err(JoinError::Rejected { source, .. }) => self.resolve_rejection(n, source).await,
                // Retry after any other error.
                Err(_) => {}
            }

            // Do not hold the handle during the wait, in which the server may restart.
            drop(raft);
            self.wait_election_timeout().await;
        }
        false
    }

    /// Lets a server request to join once, and checks the reason of a rejection.
    async fn request_join(
        &self,
        raft: &Raft,
        id: NodeId,
        addresses: &[String],
    ) -> Result<(), JoinError> {
        let known_index = self.checker.membership().index();
        self.checker.note(|| format!("server {id} requests to join"));
        self.checker.join_requested(id);

        // `call_within` returns `None` after the limit, and reports a violation unless the server
        // was paused. A paused server continues its request later, so keep waiting for the same
        // one.
        let mut joining = pin!(raft.join(addresses));
        let limit = self.max_join_time();
        let joined = loop {
            if let Some(joined) = self.call_within(limit, id, "join", joining.as_mut()).await {
                break joined;
            }
        };

        self.checker.note(|| format!("server {id} receives the result of joining: {joined:?}"));
        if let Err(JoinError::Rejected { source, .. }) = &joined {
            self.check_not_stale(known_index, &Err(source.clone())).await;
        }
        joined
    }

    /// Removes the reason why a server may not join, if an operator can do that.
    async fn resolve_rejection(self: &Arc<Self>, n: u64, reason: MembershipError) {
        match reason {
            MembershipError::UnsupportedVersion(_) => {
                self.set_release(n, NEWEST_RELEASE);
                self.kill(n);
                self.start(n);
            }
            MembershipError::AddressTaken { id: earlier, .. }
            | MembershipError::NameTaken { id: earlier, .. }
                if !self.is_present(earlier) =>
            {
                // The server requested to join and lost its data before it was added with its
                // earlier id.
                let _ = self.change(Change::Remove(earlier)).await;
            }
            _ => {}
        }
    }

    /// Returns the id of a server, and waits for its start if the library chooses the id.
    async fn wait_for_id(&self, n: u64) -> NodeId {
        let process = self.sim.process(0);
        let is_starting = || self.raft(n).is_none() && self.state(n) != State::Absent;
        while self.options.has_list && is_starting() {
            process.timer(process.now() + Duration::from_millis(self.options.tick_ms)).await;
        }
        self.id(n)
    }

    /// Checks that a server whose id was rejected has been removed.
    async fn check_was_removed(&self, id: NodeId) {
        // The checker receives new memberships with a short delay.
        self.wait_election_timeout().await;
        if !self.checker.was_member(id) || self.checker.membership().member(id).is_some() {
            let what = format!("{id} was never removed, but its id was rejected");
            self.checker.violated(Invariant::Progress, what);
        }
    }

    /// Replaces a member with another server in one step. If that server is not a member, it joins
    /// first.
    pub(crate) async fn replace_member(self: &Arc<Self>, n: u64, old: NodeId) {
        if !self.admit(n).await {
            return;
        }
        // Demote it first, because replacing a member with a voter would only remove the member.
        self.change_if_safe(Change::Demote(self.id(n))).await;
        // The only voter cannot transfer leadership first. It would have to stay until another
        // server leads.
        if self.checker.membership().voters().count() > 1 {
            self.change_if_safe(Change::Replace { old, new: self.member(n) }).await;
        }
    }

    /// Lets autopilot remove failed servers.
    pub(crate) async fn remove_failed_servers(&self, min_quorum: u64) {
        // A new server must not be removed before it and the leader have found each other. Its
        // lookups of all other servers may come first.
        let lookups = |count: usize| Duration::from_millis(count as u64 * self.options.lookup_ms);
        let joining = lookups(self.options.servers().count() + 2);
        let config = AutopilotConfig {
            cleanup_dead_servers: true,
            dead_server_timeout: joining.max(Duration::from_secs(5) + lookups(2)),
            min_quorum,
            ..AutopilotConfig::default()
        };

        while self.change(Change::SetAutopilot(config.clone())).await.is_err() {
            self.wait_election_timeout().await;
        }
    }

    /// Makes these servers the only members. Those in `missing` join after the request.
    pub(crate) async fn set_target(self: &Arc<Self>, voters: &[u64], missing: &[u64]) {
        for n in voters {
            self.wait_for_id(*n).await;
        }

        // A target can remove several voters at once, so a minority that has lost its data could
        // become half of the cluster. Guarantees admits that this stops the cluster.
        let lost_members = self.lost_members();
        let lost = voters.iter().filter(|n| lost_members.contains(&self.id(**n))).count();
        if 2 * lost < voters.len() {
            let members = voters.iter().map(|n| self.member(*n)).collect();
            self.change_if_safe(Change::SetTarget(members)).await;
        }

        for n in missing {
            self.admit(*n).await;
        }
    }

    /// Makes a change that may remove a voter, if the other voters are sufficient. Retries while
    /// the outcome is unknown.
    pub(crate) async fn change_if_safe(&self, change: Change) {
        if !self.can_spare_a_voter() {
            return;
        }
        self.risky_changes.fetch_add(1, Ordering::Relaxed);
        while let Err(MembershipError::Unconfirmed | MembershipError::Unknown) =
            self.change(change.clone()).await
        {
            self.wait_election_timeout().await;
        }
        self.risky_changes.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns whether the voters with complete data would still be a quorum with one voter fewer.
    pub(crate) fn can_spare_a_voter(&self) -> bool {
        let membership = self.checker.membership();
        let lost_members = self.lost_members();
        let may_vote =
            |id| membership.is_staging(id) || membership.voters().any(|voter| voter.id == id);
        let lost = lost_members.into_iter().filter(|&id| may_vote(id)).count();

        let remaining = membership.voters().count().saturating_sub(1);
        if self.options.bytes_per_second > 0 && remaining < 2 {
            // A single voter would accept more commands than its slow links can send to learners.
            return false;
        }

        let is_only_change = self.risky_changes.load(Ordering::Relaxed) == 0;
        let keeps_quorum = remaining.saturating_sub(lost) > remaining / 2;
        lost == 0 || (is_only_change && keeps_quorum)
    }

    /// Updates the address of a server that has moved.
    pub(crate) async fn update_address(&self, n: u64) {
        let member = self.member(n);
        loop {
            match self.change(Change::Update(member.clone())).await {
                Ok(()) | Err(MembershipError::NotFound { .. }) => break,
                Err(_) => self.wait_election_timeout().await,
            }
        }
        self.checker.sometimes("a server moved to another address");
    }

    /// Replaces a server that has lost its data: removes its old id and lets it join with the new
    /// one.
    pub(crate) async fn replace_lost_server(self: Arc<Self>, n: u64, old: NodeId) {
        self.remove_lost_member(old).await;
        self.start(n);
        if self.admit(n).await {
            self.checker.sometimes("a server that lost its data joined under a new id");
        }
    }

    /// Removes a member that does not return.
    pub(crate) async fn remove_lost_member(&self, id: NodeId) {
        while self.try_to_remove(id).await.is_err() {
            self.wait_election_timeout().await;
        }
    }

    /// Succeeds if `id` is no member afterwards. The voter of a pair leaves with the witness.
    pub(crate) async fn try_to_remove(&self, id: NodeId) -> Result<(), MembershipError> {
        let members = self.checker.membership();
        let change = if members.has_witness() && members.voters().any(|voter| voter.id == id) {
            Change::RemoveWithWitness(id)
        } else {
            Change::Remove(id)
        };
        match self.change(change).await {
            Err(MembershipError::NotFound { .. }) => Ok(()),
            result => result,
        }
    }

    /// Returns whether a change of the voters was requested, or is not committed yet.
    pub(crate) fn has_pending_change(&self) -> bool {
        self.risky_changes.load(Ordering::Relaxed) > 0 || self.checker.has_uncommitted_change()
    }

    /// Sends valid and invalid requests to the operator API of random servers, and checks that each
    /// ends in time. The status codes are only counted for coverage.
    pub(crate) async fn operate_over_http(self: Arc<Self>) {
        let mut rng = stream(self.options.seed ^ OPERATOR, Stream::Workload);
        let process = self.sim.process(OPERATOR);
        loop {
            process.timer(process.now() + Duration::from_millis(rng.u64(500..4_000))).await;

            let n = rng.u64(self.options.servers());
            let transfer_target = self.id(rng.u64(self.options.servers()));
            let request_line = draw_request_line(&mut rng, transfer_target);
            // Each `PUT` requests a leadership transfer, which the checker must then permit.
            if request_line.starts_with("PUT") {
                self.checker.transfer_requested();
            }

            let server = self.id(n);
            let began = self.sim.elapsed();
            let response = request(&process, &http_address(n), &request_line).await;
            let took = self.sim.elapsed() - began;

            let is_late = self.http_time_limit(&response).is_some_and(|limit| took > limit);
            if is_late && !self.checker.was_paused(server, began) {
                let what = format!("{request_line} at server {server} took {took:?}");
                self.checker.violated(Invariant::CallsEnd, what);
            }

            let Ok(response) = response else { continue };
            let status_code = response.split(' ').nth(1);
            self.checker.sometimes(match status_code {
                Some("200") => "the operator API returned 200",
                Some("400") => "the operator API returned 400",
                Some("500") => "the operator API returned 500",
                _ => "the operator API returned another status",
            });
        }
    }

    /// Returns how long an HTTP request with this result may have taken, or `None` if the faults of
    /// this run can stall it.
    fn http_time_limit<T, E>(&self, response: &Result<T, E>) -> Option<Duration> {
        // A server without free descriptors accepts no connection, and a flipped bit can make it
        // wait for the rest of a request.
        let may_lack_descriptors =
            self.options.spare_descriptors > 0 || self.sim.descriptors_exhausted() > 0;
        if may_lack_descriptors || self.options.flips_ppm > 0 {
            return None;
        }

        // In some runs, each host name also has an address that drops all packets. If the server is
        // down, the client keeps waiting for that address.
        if response.is_err() && self.options.has_lost_addresses {
            return None;
        }

        // The client looks up the name of the server first.
        Some(MAX_HTTP_TIME + 2 * Duration::from_millis(self.options.lookup_ms))
    }

    /// Uses a member until everything has succeeded once.
    pub(crate) async fn exercise(self: Arc<Self>, n: u64) {
        let mut client = self.new_client();
        while !self.can_do_everything(&mut client, n).await {
            self.wait_election_timeout().await;
        }
    }

    /// Lets a member lead if it votes, and sends it a write, a read and a change without effect.
    async fn can_do_everything(&self, client: &mut Client, n: u64) -> bool {
        let Some(raft) = self.raft(n) else { return false };
        let registers = self.registers(n);
        let id = raft.id();
        let members = self.checker.membership();

        let votes = members.voters().any(|voter| voter.id == id);
        self.checker.transfer_requested();
        if votes && raft.transfer_leadership(id).await.is_err() {
            return false;
        }
        if !client.write(&raft).await {
            return false;
        }
        if !client.read(&raft, &registers).await {
            return false;
        }

        let change = Change::SetAutopilot(members.autopilot().clone());
        raft.change_membership(change).await.is_ok()
    }

    /// Returns whether a server currently has this id.
    fn is_present(&self, id: NodeId) -> bool {
        self.options.servers().any(|n| self.id(n) == id)
    }

    /// Returns a random running server. Half of the time, selects one that reports itself as the
    /// leader.
    pub(crate) fn any_server(&self) -> Option<Raft> {
        let up = self.numbers(|state| state == State::Up);
        let mut rafts: Vec<Raft> = up.into_iter().filter_map(|n| self.raft(n)).collect();

        let pick = usize::try_from(self.sim.process(0).random() >> 1).unwrap_or(0);
        if pick.is_multiple_of(2) && rafts.iter().any(claims_to_lead) {
            rafts.retain(claims_to_lead);
        }
        let index = (pick / 2).checked_rem(rafts.len())?;
        rafts.get(index).cloned()
    }

    /// Waits for one election timeout.
    pub(crate) async fn wait_election_timeout(&self) {
        let process = self.sim.process(0);
        process.timer(process.now() + self.options.election_timeout()).await;
    }
}

/// Draws the method and path of a valid or invalid request. A valid transfer goes to `id`.
fn draw_request_line(rng: &mut Rng, id: NodeId) -> String {
    match rng.u8(..7) {
        0 => "GET /v1/operator/raft/configuration".to_owned(),
        1 => "GET /v1/operator/raft/configuration?stale".to_owned(),
        2 => "GET /v1/status/leader".to_owned(),
        3 => "PUT /v1/operator/raft/transfer-leadership?id=nonsense".to_owned(),
        4 => "GET /v1/nothing".to_owned(),
        5 => "DELETE /v1/operator/raft/peer".to_owned(),
        _ => format!("PUT /v1/operator/raft/transfer-leadership?id={id}"),
    }
}

fn claims_to_lead(raft: &Raft) -> bool {
    raft.status().role == RaftRole::Leader
}

async fn request(
    process: &kontiki::runtime::sim::SimProcess,
    address: &str,
    line: &str,
) -> std::io::Result<String> {
    let mut stream = process.dial(address).await?;
    let head = format!("{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// The maximum time of a request to the operator API. It responds within five seconds, but a server
/// may be busy for some time.
const MAX_HTTP_TIME: Duration = Duration::from_secs(6);
/// The process number of the operator.
pub(crate) const OPERATOR: u64 = 90;
/// The maximum number of log entries for the state in a backup.
const MAX_PARTS: usize = 20;
