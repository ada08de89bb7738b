use std::collections::BTreeMap;

use kontiki::{LogId, State};

#[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
struct Stock(BTreeMap<String, i64>);

#[derive(serde::Deserialize, serde::Serialize)]
enum Command {
    Set(String, i64),
    Rename(String, String), // New in this release.
}

impl State for Stock {
    type Command = Command;
    type Response = ();

    const VERSION: u32 = 2;

    fn needs(command: &Command) -> u32 {
        // Without `_`, the compiler asks for the version of each new variant.
        match command {
            Command::Set(..) => 1,
            Command::Rename(..) => 2,
        }
    }

    fn apply(&mut self, _at: LogId, command: Command) {
        match command {
            Command::Set(item, count) => drop(self.0.insert(item, count)),
            Command::Rename(old, new) => {
                if let Some(count) = self.0.remove(&old) {
                    self.0.insert(new, count);
                }
            }
        }
    }
}
