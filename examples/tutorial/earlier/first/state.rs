use std::collections::BTreeMap;

use kontiki::{LogId, State};
use serde::{Deserialize, Serialize};

/// The replicated state: all current leases, by name.
#[derive(Clone, Default, Deserialize, Serialize)]
pub struct Leases(BTreeMap<String, Lease>);

#[derive(Clone, Deserialize, Serialize)]
pub struct Lease {
    pub holder: String,
}

#[derive(Deserialize, Serialize)]
pub enum Command {
    Acquire { name: String, holder: String },
}

impl State for Leases {
    type Command = Command;
    type Response = Result<(), String>;

    fn apply(&mut self, _at: LogId, command: Command) -> Result<(), String> {
        match command {
            Command::Acquire { name, holder } => {
                self.check_holder(&name, &holder)?;
                self.0.insert(name, Lease { holder });
            }
        }
        Ok(())
    }
}

impl Leases {
    pub fn get(&self, name: &str) -> Option<Lease> {
        self.0.get(name).cloned()
    }

    /// Fails if someone else holds the lease.
    fn check_holder(&self, name: &str, holder: &str) -> Result<(), String> {
        match self.0.get(name) {
            Some(lease) if lease.holder != holder => Err(format!("{} holds {name}", lease.holder)),
            _ => Ok(()),
        }
    }
}
