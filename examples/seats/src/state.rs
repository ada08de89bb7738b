//! The replicated state: which seats are held or booked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki::{LogId, LogTime, State};
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub struct Seats {
    taken: BTreeMap<u16, Seat>,
    /// The holds, in the order in which they end.
    holds: BTreeSet<(LogTime, u16)>,
    /// The bookings whose owner has not received a confirmation yet.
    unconfirmed: BTreeSet<u16>,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
struct Seat {
    owner: String,
    /// `None` if the seat is booked.
    held_until: Option<LogTime>,
}

#[derive(Deserialize, Serialize)]
pub enum Command {
    Hold { seat: u16, by: String, seconds: u16 },
    Book { seat: u16, by: String },
    Confirmed { seat: u16 },
}

impl State for Seats {
    type Command = Command;
    type Response = Result<(), String>;

    fn apply(&mut self, _at: LogId, command: Command) -> Result<(), String> {
        match command {
            Command::Hold { seat, by, seconds } => {
                if self.taken.contains_key(&seat) {
                    return Err(format!("seat {seat} is taken"));
                }
                let end = LogTime::now() + Duration::from_secs(seconds.into());
                self.taken.insert(seat, Seat { owner: by, held_until: Some(end) });
                self.holds.insert((end, seat));
            }
            Command::Book { seat, by } => {
                let held = self.taken.get_mut(&seat).filter(|taken| taken.owner == by);
                let held = held.ok_or_else(|| format!("{by} does not hold seat {seat}"))?;
                // A client may repeat the request.
                if let Some(end) = held.held_until.take() {
                    self.holds.remove(&(end, seat));
                    self.unconfirmed.insert(seat);
                }
            }
            Command::Confirmed { seat } => _ = self.unconfirmed.remove(&seat),
        }
        Ok(())
    }

    fn next_deadline(&self) -> Option<LogTime> {
        self.holds.first().map(|(end, _)| *end)
    }

    fn expire(&mut self, _at: LogId, now: LogTime) {
        while let Some(&(end, seat)) = self.holds.first().filter(|(end, _)| *end <= now) {
            self.holds.remove(&(end, seat));
            self.taken.remove(&seat);
        }
    }
}

/// What clients see of a seat.
#[derive(PartialEq, Serialize)]
pub enum View {
    Booked,
    Free,
    Held { seconds_left: u64 },
}

impl Seats {
    pub fn view(&self, seat: u16, now: LogTime) -> View {
        let Some(taken) = self.taken.get(&seat) else { return View::Free };
        match taken.held_until {
            None => View::Booked,
            Some(end) => View::Held { seconds_left: end.saturating_duration_since(now).as_secs() },
        }
    }

    /// Returns the next booking to confirm, with its owner.
    pub fn unconfirmed(&self) -> Option<(u16, String)> {
        let seat = self.unconfirmed.first()?;
        Some((*seat, self.taken.get(seat)?.owner.clone()))
    }
}
