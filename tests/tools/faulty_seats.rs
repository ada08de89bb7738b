//! A state with deadlines, and the mistakes that the test tools must name.

#![expect(clippy::disallowed_types, reason = "the tests are about the order of hash collections")]

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use kontiki::{LogId, LogTime, State};
use serde::{Deserialize, Serialize};

/// `DEFECT` selects a mistake.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Seats<const DEFECT: u8> {
    free: HashSet<u32>,
    held: HashMap<u32, LogTime>,
    ended: Vec<u32>,
    calls: u64,
}

pub(crate) const NONE: u8 = 0;
pub(crate) const EXPIRE_PANICS: u8 = 1;
pub(crate) const EXPIRE_FORGOTTEN: u8 = 2;
pub(crate) const EXPIRE_ONLY_COUNTS: u8 = 3;
pub(crate) const ORDER_IN_EXPIRE: u8 = 4;
pub(crate) const ANY_FREE_SEAT: u8 = 5;
/// Only the hold of the last seat, which lasts for years, causes the panic.
pub(crate) const LONGEST_PANICS: u8 = 6;
/// No mistake: a hold ends only in the second after its deadline.
pub(crate) const ROUNDS_UP: u8 = 7;

#[derive(Deserialize, Serialize)]
pub(crate) enum Command {
    Hold { seat: u32, minutes: u64 },
}

impl<const DEFECT: u8> Default for Seats<DEFECT> {
    fn default() -> Self {
        Self { free: (0..40).collect(), held: HashMap::new(), ended: Vec::new(), calls: 0 }
    }
}

pub(crate) fn command(rng: &mut fastrand::Rng) -> Command {
    let seat = rng.u32(..40);
    Command::Hold { seat, minutes: if seat == 39 { 5_000_000 } else { 10 } }
}

impl<const DEFECT: u8> State for Seats<DEFECT> {
    type Command = Command;
    type Response = ();

    fn apply(&mut self, _: LogId, Command::Hold { seat, minutes }: Command) {
        let any = self.free.iter().next().filter(|_| DEFECT == ANY_FREE_SEAT);
        let seat = any.copied().unwrap_or(seat);
        if self.free.remove(&seat) {
            self.held.insert(seat, LogTime::now() + Duration::from_secs(60 * minutes));
        }
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.held.values().copied().min()
    }

    fn expire(&mut self, _: LogId, now: LogTime) {
        let delay = Duration::from_secs(u64::from(DEFECT == ROUNDS_UP));
        let mut ended: Vec<u32> = self
            .held
            .iter()
            .filter(|(_, end)| **end + delay <= now)
            .map(|(seat, _)| *seat)
            .collect();
        match DEFECT {
            EXPIRE_PANICS => panic!("planted"),
            LONGEST_PANICS => assert!(!ended.contains(&39), "planted"),
            EXPIRE_FORGOTTEN => return,
            EXPIRE_ONLY_COUNTS => return self.calls += 1,
            _ => {}
        }
        if DEFECT != ORDER_IN_EXPIRE {
            ended.sort_unstable();
        }
        self.held.retain(|seat, _| !ended.contains(seat));
        self.free.extend(&ended);
        self.ended = ended;
    }
}
