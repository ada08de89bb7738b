//! The commands of callers in this process that no leader has accepted yet.

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;

use super::caller::{Bundle, ProposeCaller};
use crate::config::Config;
use crate::core::disk_bytes;
use crate::results::operations::ProposeError;

type Lane = VecDeque<(Bytes, ProposeCaller)>;

#[derive(Debug, Default)]
pub(crate) struct Queue {
    commands: Lane,
    /// Internal entries need no admission, so they must not wait behind the commands.
    internal: Lane,
}

impl Queue {
    pub(crate) fn push(&mut self, command: Bytes, caller: ProposeCaller) {
        self.lane_of(&caller).push_back((command, caller));
    }

    /// Adds an atomic batch. After an unknown outcome, it comes first, because it has had its wait.
    pub(crate) fn push_batch(&mut self, batch: Vec<(Bytes, ProposeCaller)>) {
        if batch.first().is_some_and(|(_, caller)| caller.follows_unknown) {
            return self.push_front(batch.into_iter());
        }
        for (command, caller) in batch {
            self.push(command, caller);
        }
    }

    /// Returns whether there is something to propose if `room` commands are admitted.
    pub(super) fn has_bundle(&self, room: usize) -> bool {
        !self.internal.is_empty() || (room > 0 && self.has_commands())
    }

    /// Takes as many entries as fit into one proposal, but at most `room` commands.
    ///
    /// An atomic batch, whose commands must be applied all or not at all, is never split. A single
    /// command counts as a batch of one.
    pub(super) fn next_bundle(
        &mut self,
        config: &Config,
        room: usize,
        max_disk_bytes: u64,
    ) -> Option<Bundle> {
        let (lane, room) = if self.internal.is_empty() {
            (&mut self.commands, room)
        } else {
            (&mut self.internal, usize::MAX)
        };
        if room == 0 {
            return None;
        }

        let bundle_len = bundle_len(lane, config, room, max_disk_bytes)?;
        let (commands, callers) = lane.drain(..bundle_len).unzip();
        Some(Bundle { commands, callers })
    }

    /// Returns commands that had no effect to the front of the queue.
    pub(super) fn put_back(&mut self, bundle: Bundle) {
        self.push_front(bundle.commands.into_iter().zip(bundle.callers));
    }

    /// Returns commands to the front of the queue for a retry, except those for which `rejection`
    /// returns an error. Such a command fails together with the rest of its atomic batch.
    pub(super) fn put_back_unless(
        &mut self,
        bundle: Bundle,
        rejection: impl Fn(&Bytes, &ProposeCaller) -> Option<ProposeError>,
    ) {
        let batches = bundle.callers.chunk_by(|_, next| next.continues_atomic_batch);
        let lengths: Vec<usize> = batches.map(<[ProposeCaller]>::len).collect();

        let mut commands = bundle.commands.into_iter().zip(bundle.callers);
        let mut retries = Vec::new();
        for length in lengths {
            let batch: Vec<_> = commands.by_ref().take(length).collect();
            match batch.iter().find_map(|(command, caller)| rejection(command, caller)) {
                Some(error) => {
                    for (_, caller) in batch {
                        caller.respond(Err(error.clone()));
                    }
                }
                None => retries.extend(batch),
            }
        }

        self.push_front(retries.into_iter());
    }

    /// Returns the caller of the command that is admitted next.
    pub(crate) fn first_caller(&self) -> Option<&ProposeCaller> {
        self.commands.front().map(|(_, caller)| caller)
    }

    pub(crate) fn last_caller(&self) -> Option<&ProposeCaller> {
        self.commands.back().map(|(_, caller)| caller)
    }

    /// Returns the size of the command that is admitted next, or 0.
    pub(crate) fn first_command_bytes(&self) -> usize {
        self.commands.front().map_or(0, |(command, _)| command.len())
    }

    /// Returns the callers of the first commands, as far as these could share a proposal.
    pub(crate) fn next_callers(&self) -> impl Iterator<Item = &ProposeCaller> {
        let kind = self.first_caller().map(|first| first.kind);
        let callers = self.commands.iter().map(|(_, caller)| caller);
        callers.take_while(move |caller| Some(caller.kind) == kind)
    }

    /// Fails the first command, together with the rest of its atomic batch.
    pub(crate) fn reject_first(&mut self, error: &ProposeError) {
        while let Some((_, caller)) = self.commands.pop_front() {
            caller.respond(Err(error.clone()));
            if !self.first_caller().is_some_and(|next| next.continues_atomic_batch) {
                return;
            }
        }
    }

    /// Fails the calls whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant, error: &ProposeError) {
        for lane in [&mut self.internal, &mut self.commands] {
            // Entries that were put back may precede older ones, so the whole lane is searched.
            if !lane.iter().any(|(_, caller)| caller.is_expired(now)) {
                continue;
            }

            let (expired, remaining): (Lane, Lane) =
                lane.drain(..).partition(|(_, caller)| caller.is_expired(now));
            *lane = remaining;
            for (_, caller) in expired {
                caller.respond(Err(error.clone()));
            }
        }
    }

    pub(crate) fn reject_commands(&mut self, error: &ProposeError) {
        for (_, caller) in self.commands.drain(..) {
            caller.respond(Err(error.clone()));
        }
    }

    /// Fails each entry or atomic batch that needs more than `max_disk_bytes`.
    pub(super) fn reject_larger(&mut self, max_disk_bytes: u64, error: &ProposeError) {
        for lane in [&mut self.internal, &mut self.commands] {
            let mut rest = std::mem::take(lane);
            while !rest.is_empty() {
                let later = rest.iter().skip(1);
                let len = 1 + later.take_while(|(_, next)| next.continues_atomic_batch).count();
                let bytes: u64 = rest.range(..len).map(|(command, _)| disk_bytes(command)).sum();

                let batch = rest.drain(..len);
                if bytes <= max_disk_bytes {
                    lane.extend(batch);
                } else {
                    batch.for_each(|(_, caller)| caller.respond(Err(error.clone())));
                }
            }
        }
    }

    pub(crate) fn reject_all(&mut self, error: &ProposeError) {
        for (_, caller) in self.internal.drain(..).chain(self.commands.drain(..)) {
            caller.respond(Err(error.clone()));
        }
    }

    /// Drops spare capacity.
    pub(super) fn free_memory(&mut self) {
        self.commands.shrink_to_fit();
        self.internal.shrink_to_fit();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.commands.is_empty() && self.internal.is_empty()
    }

    pub(crate) fn command_count(&self) -> usize {
        self.commands.len()
    }

    pub(crate) fn has_commands(&self) -> bool {
        !self.commands.is_empty()
    }

    fn push_front(&mut self, entries: impl DoubleEndedIterator<Item = (Bytes, ProposeCaller)>) {
        for (command, caller) in entries.rev() {
            self.lane_of(&caller).push_front((command, caller));
        }
    }

    fn lane_of(&mut self, caller: &ProposeCaller) -> &mut Lane {
        if caller.is_internal() { &mut self.internal } else { &mut self.commands }
    }
}

/// Returns how many entries of a lane fit into one proposal without splitting an atomic batch, or
/// `None` if the lane is empty.
fn bundle_len(lane: &Lane, config: &Config, room: usize, max_disk_bytes: u64) -> Option<usize> {
    let max_commands = config.limits.max_bundle_commands.cap(lane.len().min(room));
    let max_bytes = config.max_proposal_bytes();
    let (_, first_caller) = lane.front()?;
    let kind = first_caller.kind;

    // The bundle ends before the first batch that exceeds a limit or has another kind of entry.
    let mut batch_start = 0;
    let mut bytes = 0;
    let mut bytes_on_disk = 0;
    for (offset, (command, caller)) in lane.iter().enumerate() {
        if !caller.continues_atomic_batch {
            batch_start = offset;
        }
        bytes += command.len() as u64;
        bytes_on_disk += disk_bytes(command);

        let is_small_enough = bytes <= max_bytes && bytes_on_disk <= max_disk_bytes;
        let fits = offset < max_commands && is_small_enough && caller.kind == kind;
        // The first batch is always taken, so that a large one cannot block the queue.
        if !fits && batch_start > 0 {
            return Some(batch_start);
        }
    }
    Some(lane.len())
}
