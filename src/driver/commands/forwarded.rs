//! Commands of other servers that are pending until this leader accepts them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use bytes::Bytes;

use crate::common::id::NodeId;
use crate::config::COMMAND_OVERHEAD_BYTES;
use crate::storage::EntryKind;
use crate::transport::RequestId;

/// The queues of forwarded commands, one for each server.
///
/// If the cluster is overloaded, each server with pending commands gets the same share of the log.
/// The clients of the leader have one share, too. Without the queues, their commands would always
/// be proposed first and take all capacity, and the other servers would send theirs repeatedly.
#[derive(Debug, Default)]
pub(crate) struct ForwardedCommands {
    queues: BTreeMap<NodeId, Queue>,
    /// The position of the server that was selected last. Servers that had no commands continue
    /// from here, so that they cannot save up their share.
    position: u64,
}

#[derive(Debug, Default)]
struct Queue {
    requests: VecDeque<ForwardedRequest>,
    bytes: usize,
    /// The number of bytes that this server has added to the log. The server with the lowest
    /// position is next.
    position: u64,
}

#[derive(Debug)]
pub(crate) struct ForwardedRequest {
    pub(crate) id: RequestId,
    pub(crate) kind: EntryKind,
    pub(crate) commands: Vec<Bytes>,
    /// The time at which the request is rejected. Its sender still waits for the response then.
    pub(crate) expires_at: Instant,
}

impl ForwardedCommands {
    /// Adds the commands of a server. Returns an error if `max_bytes` of this server are pending
    /// already. A single larger request still fits.
    pub(crate) fn push(
        &mut self,
        request: ForwardedRequest,
        max_bytes: usize,
    ) -> Result<(), ForwardedRequest> {
        let queue = self.queues.entry(request.id.origin).or_default();
        let bytes = memory_of(&request.commands);
        if !queue.requests.is_empty() && queue.bytes + bytes > max_bytes {
            return Err(request);
        }

        queue.bytes += bytes;
        if request.kind.is_command() {
            queue.requests.push_back(request);
        } else {
            // Internal entries need no admission, so they must not wait behind the commands.
            let first_command = queue.requests.partition_point(|other| !other.kind.is_command());
            queue.requests.insert(first_command, request);
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.values().all(|queue| queue.requests.is_empty())
    }

    /// Returns the server whose commands are next. `me` is this server, if its own clients have
    /// commands.
    pub(crate) fn next_server(&mut self, me: Option<NodeId>) -> Option<NodeId> {
        if let Some(me) = me {
            self.queues.entry(me).or_default();
        }

        // Select the server that has added the fewest bytes to the log.
        let queues = self.queues.iter_mut();
        let pending = queues.filter(|(id, queue)| !queue.requests.is_empty() || Some(**id) == me);
        let (next, queue) = pending.min_by_key(|(_, queue)| queue.position.max(self.position))?;

        // A server that was idle must not have saved up its share.
        queue.position = queue.position.max(self.position);
        self.position = queue.position;
        Some(*next)
    }

    /// Returns a server whose next request has internal entries.
    pub(crate) fn server_with_internal(&self) -> Option<NodeId> {
        let mut next_requests = self.queues.values().filter_map(|queue| queue.requests.front());
        next_requests.find(|request| !request.kind.is_command()).map(|request| request.id.origin)
    }

    /// Returns the lowest number among the queued requests of one process of a server.
    pub(crate) fn first_number(&self, server: NodeId, incarnation: u64) -> Option<u64> {
        let ids = self.queues.get(&server)?.requests.iter().map(|request| request.id);
        ids.filter(|id| id.incarnation == incarnation).map(|id| id.number).min()
    }

    /// Returns the commands of the next request of a server.
    pub(crate) fn peek(&self, server: NodeId) -> Option<&[Bytes]> {
        Some(&self.queues.get(&server)?.requests.front()?.commands)
    }

    /// Removes the next request of a server.
    pub(crate) fn take(&mut self, server: NodeId) -> Option<ForwardedRequest> {
        let queue = self.queues.get_mut(&server)?;
        let request = queue.requests.pop_front()?;
        queue.bytes -= memory_of(&request.commands);
        Some(request)
    }

    /// Records that commands of a server were added to the log.
    pub(crate) fn proposed(&mut self, server: NodeId, commands: &[Bytes]) {
        if let Some(queue) = self.queues.get_mut(&server) {
            queue.position += memory_of(commands) as u64;
        }
    }

    /// Removes the requests that have waited for too long.
    pub(crate) fn expire(&mut self, now: Instant) -> Vec<RequestId> {
        self.remove_if(|request| request.expires_at <= now)
    }

    /// Removes all requests.
    pub(crate) fn clear(&mut self) -> Vec<RequestId> {
        let removed = self.remove_if(|_| true);
        self.queues.clear();
        removed
    }

    pub(crate) fn remove_if(
        &mut self,
        is_removed: impl Fn(&ForwardedRequest) -> bool,
    ) -> Vec<RequestId> {
        let mut removed = Vec::new();
        for queue in self.queues.values_mut() {
            queue.requests.retain(|request| {
                let stays = !is_removed(request);
                if !stays {
                    queue.bytes -= memory_of(&request.commands);
                    removed.push(request.id);
                }
                stays
            });
        }
        removed
    }
}

/// Returns the memory that commands need. Empty commands need some, too.
pub(crate) fn memory_of(commands: &[Bytes]) -> usize {
    commands.iter().map(|command| command.len() + COMMAND_OVERHEAD_BYTES).sum()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn request(origin: u64, number: u64, bytes: usize) -> ForwardedRequest {
        ForwardedRequest {
            id: RequestId { origin: origin.into(), incarnation: 1, number },
            kind: EntryKind::Application,
            commands: vec![Bytes::from(vec![0; bytes - COMMAND_OVERHEAD_BYTES])],
            expires_at: now() + Duration::from_secs(number),
        }
    }

    fn now() -> Instant {
        use crate::runtime::Runtime as _;
        crate::runtime::sim::Sim::new(1).process(1).now()
    }

    /// Adds the commands of the next server to the log, and returns its number of bytes.
    fn step(forwarded: &mut ForwardedCommands, me: Option<NodeId>) -> Option<(NodeId, usize)> {
        let next = forwarded.next_server(me)?;
        let commands = match forwarded.take(next) {
            Some(request) => request.commands,
            None => vec![Bytes::from(vec![0; 1_000 - COMMAND_OVERHEAD_BYTES])],
        };
        forwarded.proposed(next, &commands);
        Some((next, memory_of(&commands)))
    }

    #[test]
    fn servers_have_equal_shares() {
        let mut forwarded = ForwardedCommands::default();
        let me = NodeId::from(1);
        // Server 1 adds its own commands alone for a while. This does not reduce its later share.
        for _ in 0..50 {
            step(&mut forwarded, Some(me));
        }
        for number in 0..100 {
            forwarded.push(request(2, number, 1_000), usize::MAX).unwrap();
            forwarded.push(request(3, number, 500), usize::MAX).unwrap();
        }
        let mut shares = BTreeMap::<NodeId, usize>::new();
        for _ in 0..120 {
            let (server, bytes) = step(&mut forwarded, Some(me)).unwrap();
            *shares.entry(server).or_default() += bytes;
        }
        assert_eq!(shares.into_values().collect::<Vec<_>>(), [30_000; 3]);
        while step(&mut forwarded, None).is_some() {}
        assert!(forwarded.is_empty());
    }

    #[test]
    fn each_server_has_its_own_limit() {
        let mut forwarded = ForwardedCommands::default();
        forwarded.push(request(2, 1, 3_000), 2_000).unwrap();
        forwarded.push(request(2, 2, 300), 2_000).unwrap_err();
        forwarded.push(request(3, 1, 1_000), 2_000).unwrap();
        forwarded.push(request(3, 2, 1_000), 2_000).unwrap();
        forwarded.push(request(3, 3, 300), 2_000).unwrap_err();
        assert_eq!(forwarded.expire(now() + Duration::from_secs(1)).len(), 2);
        forwarded.push(request(3, 3, 1_000), 2_000).unwrap();
        assert_eq!(forwarded.clear().len(), 2);
        assert!(forwarded.is_empty());
    }
}
