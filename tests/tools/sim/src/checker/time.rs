//! Compares the time in the log with the real one.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Buf as _;
use kontiki::storage::{Entry, WriteBatch};
use kontiki::{LogId, NodeId};

use super::positions::version_after;
use super::{Checker, Invariant, State, command_name};
use crate::leases::Lease;
use crate::log::is_internal;
use crate::options::{Kind, Options};
use crate::random::{Stream, stream};

/// What the checker knows about leases and the entries with time.
pub(super) struct Time {
    seed: u64,
    /// One in this many commands requests a lease. 0 if none does, or none any more.
    lease_every: u64,
    max_lease_ms: u64,
    /// Twice the longest interval, which is a tenth of the longest lease. `None` if the state of a
    /// user may have deadlines of any length.
    max_step: Option<Duration>,
    /// Whether the state machine of a user has ever had a deadline.
    has_user_deadlines: bool,
    /// The duration of the lease that the next command requests, whatever the seed says.
    next: Option<Duration>,
    /// The factor by which the clock of a server may be fast.
    max_speed: f64,
    /// The real time of the request and the duration of each lease, by its command.
    requests: BTreeMap<u64, (Duration, Duration)>,
    /// The commands of the open leases in the newest state.
    open_leases: Vec<u64>,
    /// The position of that state.
    open_at: u64,
    /// The shortest time between the end of a backup and the beginning of its restoration.
    min_pause: Option<Duration>,
    /// The first index at which a log has a change that activates the time.
    activated_at: u64,
    /// The last entry of each term that may call the state.
    calls: BTreeMap<u64, LogId>,
}

impl Time {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            seed: options.seed,
            lease_every: options.lease_every,
            max_lease_ms: options.max_lease_ms,
            max_step: (options.lease_every > 0)
                .then(|| Duration::from_millis((options.max_lease_ms / 5).max(2_000))),
            max_speed: if options.has(Kind::Clock) { 1.100_001 } else { 1.0 },
            has_user_deadlines: false,
            next: None,
            requests: BTreeMap::new(),
            open_leases: Vec::new(),
            open_at: 0,
            min_pause: None,
            activated_at: u64::MAX,
            calls: BTreeMap::new(),
        }
    }
}

impl Checker {
    pub(crate) fn note_user_deadline(&self) {
        self.lock().time.has_user_deadlines = true;
    }

    pub(crate) fn has_user_deadlines(&self) -> bool {
        self.lock().time.has_user_deadlines
    }

    /// Decides whether a command that a client is about to propose requests a lease.
    pub(crate) fn may_request_lease(&self, command: u64) {
        let mut state = self.lock();
        let now = state.sim.elapsed();
        let time = &mut state.time;
        let mut rng = stream(time.seed ^ command.rotate_left(16), Stream::Time);
        if let Some(duration) = time.next.take() {
            time.requests.insert(command, (now, duration));
        } else if time.lease_every > 0 && rng.u64(..time.lease_every) == 0 {
            // Groups sleep during the long ones.
            let max_ms = if rng.u8(..8) == 0 { time.max_lease_ms.max(1) } else { 2_000 };
            let duration = Duration::from_millis(rng.u64(1..=max_ms));
            time.requests.entry(command).or_insert((now, duration));
        }
    }

    pub(crate) fn requested_lease(&self, command: u64) -> Option<Duration> {
        self.lock().time.requests.get(&command).map(|(_, duration)| *duration)
    }

    /// Lets the next command request a lease.
    pub(crate) fn request_lease(&self, duration: Duration) {
        self.lock().time.next = Some(duration);
    }

    /// Lets no further command request a lease.
    pub(crate) fn stop_leases(&self) {
        self.lock().time.lease_every = 0;
    }

    pub(crate) fn leases_changed(&self, at: LogId, commands: Vec<u64>) {
        let time = &mut self.lock().time;
        if at.index > time.open_at {
            time.open_at = at.index;
            time.open_leases = commands;
        }
    }

    /// Returns the duration of the longest open lease, unless the clock is not active yet.
    pub(crate) fn longest_lease(&self) -> Option<Duration> {
        if self.membership().version().kontiki < TIME_VERSION {
            return None;
        }

        let time = &self.lock().time;
        let open = time.open_leases.iter().filter_map(|command| time.requests.get(command));
        open.map(|(_, duration)| *duration).max()
    }

    /// Records that a restoration begins. The time since the end of its backup must not count.
    pub(crate) fn restoration_begun(&self, pause: Duration) {
        let min_pause = &mut self.lock().time.min_pause;
        *min_pause = Some(min_pause.map_or(pause, |min| min.min(pause)));
    }

    /// Checks that a lease has lasted as long as its client has requested.
    pub(crate) fn lease_expired(&self, at: LogId, lease: Lease) {
        let mut state = self.lock();
        state.sometimes("a lease expired");
        let Some(&(requested_at, duration)) = state.time.requests.get(&lease.command) else {
            return;
        };

        let pause = match state.time.min_pause {
            Some(pause) if lease.is_restored => pause,
            _ => Duration::ZERO,
        };
        let lasted = state.sim.elapsed().saturating_sub(requested_at + pause);
        let has_lasted = lasted.as_secs_f64() * state.time.max_speed >= duration.as_secs_f64();
        state.check(Invariant::LeasesLast, has_lasted, || {
            let name = command_name(lease.command);
            format!("the lease {name} of {duration:?} has expired at {at}, after {lasted:?}")
        });
    }
}

impl State {
    /// Checks the entries with time that a server begins to write.
    pub(super) fn check_time_entries(&mut self, id: NodeId, batch: &WriteBatch) {
        for entry in &batch.entries {
            let at = entry.log_id();
            if entry.is_change() && version_after(entry) >= Some(TIME_VERSION) {
                self.time.activated_at = self.time.activated_at.min(at.index);
            }

            let Some(TimeEntry { step, may_expire }) = TimeEntry::decode(entry) else { continue };
            self.check(Invariant::KnownCommands, self.time.activated_at < at.index, || {
                format!("entry {at} has time, which older releases would ignore")
            });
            let is_limited = self.time.max_step.is_none_or(|max| step <= max);
            self.check(Invariant::TimeInSteps, is_limited, || format!("entry {at} adds {step:?}"));
            if may_expire && self.leaders.get(&at.term) == Some(&id) {
                self.check_deadline_call(id, at);
            }
        }
    }

    /// Checks that a leader appends a call for a deadline only after its previous call has ended.
    fn check_deadline_call(&mut self, leader: NodeId, at: LogId) {
        // After a crash, the server may receive its own entries again.
        if self.time.calls.get(&at.term) >= Some(&at) {
            return;
        }
        let Some(last) = self.time.calls.insert(at.term, at) else { return };

        // A server applies only entries that are on its disk.
        let is_done = self.disks.get(&leader).is_some_and(|disk| disk.holds(last));
        self.check(Invariant::TimeInSteps, is_done, || {
            format!("entry {at} calls the state, although {last} is not applied")
        });
    }
}

/// An entry that advances the time of the state (`docs/formats.md`).
struct TimeEntry {
    step: Duration,
    may_expire: bool,
}

impl TimeEntry {
    fn decode(entry: &Entry) -> Option<Self> {
        let mut fields = entry.payload().strip_prefix(&[TIME_TAG])?;
        if !is_internal(entry) {
            return None;
        }

        let step = Duration::from_nanos(fields.try_get_u64_le().ok()?);
        let may_expire = fields.try_get_u8().ok()? == 1;
        Some(Self { step, may_expire })
    }
}

/// The first byte of a [`TimeEntry`].
const TIME_TAG: u8 = 10;
/// The first version of kontiki's data with time for the state.
const TIME_VERSION: u32 = 3;
