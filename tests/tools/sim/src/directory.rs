//! Finds the machine behind an address or an id.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kontiki::NodeId;

/// The ids and addresses of all machines of a run.
#[derive(Default)]
pub(crate) struct Directory(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    /// Ids, which are the addresses within groups, and addresses that have changed their machine.
    machines: BTreeMap<String, u64>,
    /// The numbers that replace the ids in a trace.
    labels: Vec<(String, u64)>,
}

impl Directory {
    /// Records an id of a machine. Returns `false` if the id is known.
    pub(crate) fn add_id(&self, n: u64, id: NodeId) -> bool {
        let Entries { machines, labels } = &mut *self.lock();
        let is_new = machines.insert(id.to_string(), n).is_none();
        if is_new {
            let earlier = labels.iter().filter(|(_, label)| label % EACH_ID == n).count();
            labels.push((id.to_string(), n + EACH_ID * earlier as u64));
        }
        is_new
    }

    /// Records that a machine has taken the address of another one.
    pub(crate) fn set_address(&self, n: u64, address: &str) {
        self.lock().machines.insert(address.to_owned(), n);
    }

    /// Returns the number of the machine with this address.
    pub(crate) fn machine_at(&self, address: &str) -> Option<u64> {
        if let Some(&machine) = self.lock().machines.get(address) {
            return Some(machine);
        }
        let (number, _port) = address.strip_prefix("server-")?.split_once(':')?;
        number.parse().ok()
    }

    /// Replaces ids with numbers: the first id of machine 3 is 3, the next one 103.
    pub(crate) fn with_labels(&self, mut text: String) -> String {
        for (id, label) in &self.lock().labels {
            if text.contains(id) {
                text = text.replace(id, &label.to_string());
            }
        }
        text
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the address of a machine that has moved this many times.
pub(crate) fn address(n: u64, moves: u64) -> String {
    format!("server-{n}:{}", 1_000 + moves)
}

/// The difference between the numbers of two successive ids of a machine.
pub(crate) const EACH_ID: u64 = 100;
