use std::collections::BTreeMap; // A `HashMap` has a different order on each server.

use kontiki::{LogId, State};
use serde::{Deserialize, Serialize};

/// The owner of each name, and the time of the registration.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Names(BTreeMap<String, (String, u64)>);

#[derive(Serialize, Deserialize)]
struct Register {
    name: String,
    owner: String,
    now: u64, // The clock of the server that proposes the command, in seconds.
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct TakenBy(String);

impl State for Names {
    type Command = Register;
    type Response = Result<u64, TakenBy>; // An error of the application is a response.

    fn apply(&mut self, at: LogId, Register { name, owner, now }: Register) -> Self::Response {
        if let Some((other, _)) = self.0.get(&name) {
            return Err(TakenBy(other.clone()));
        }
        self.0.insert(name, (owner, now));
        Ok(at.index) // A unique number that increases with each command.
    }
}
