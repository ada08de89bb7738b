//! A replicated key-value store on fjall, with compare-and-set, scans, TTLs and events. This file
//! can be copied unchanged: it needs only `fjall`, `kontiki`, `serde` and `serde_json`.
//!
//! **It requires fjall 3.1.13 or later.** After a power failure, fjall 3.1.10 can keep the keys of
//! a batch without its position.
//!
//! | keyspace | content |
//! |---|---|
//! | `data` | the keys and values, including those of an existing database |
//! | `kontiki-index` | `v KEY` has version and deadline; `t DEADLINE KEY` orders the deadlines |
//! | `kontiki` | the position, the owner and the generation |
//!
//! A batch of fjall must fit in memory. So `restore` fills new keyspaces, such as `data#1`, and
//! then switches to this *generation* in one batch.
//!
//! **Never delete the newest keyspace.** After a restart, fjall 3.1.13 can give its id to a new
//! keyspace, and erase that keyspace at the following restart. The keyspaces of an interrupted
//! restore therefore stay until the next restore has created newer ones.

use std::collections::BTreeSet;
use std::io::Read;
use std::ops::Bound;
use std::sync::{Arc, PoisonError, RwLock};
use std::{path::Path, str::FromStr, time::Duration};

use fjall::{Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable as _, Snapshot};
use kontiki::blocking::{self, BlockingStateMachine, WriteSnapshot, read_pairs, write_pairs};
use kontiki::storage::SnapshotMeta;
use kontiki::{
    BoxError, BoxResult, Bytes, Command, LogId, LogTime, NodeId, Publisher, StateMachine,
};
use serde::{Deserialize, Serialize};

/// The command. Propose it as JSON; the response is a [`Reply`] in JSON.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Put {
    pub key: String,
    /// `None` deletes the key.
    pub value: Option<String>,
    /// The version that the key must have, or 0 if it must not exist.
    pub if_version: Option<u64>,
    pub ttl_ms: Option<u32>,
}

#[derive(Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    Conflict {
        version: u64,
    },
    /// A key must have 1 to 1,024 bytes.
    InvalidKey,
    Stored {
        version: u64,
        previous_version: u64,
    },
}

/// A key in a scan, or the event of its change.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Entry {
    pub key: String,
    /// `None` if the key was deleted, or has expired.
    pub value: Option<String>,
    /// The position of the last change, or 1 for a key of the existing database.
    pub version: u64,
}

#[derive(Debug, Serialize)]
pub struct Page {
    pub entries: Vec<Entry>,
    /// A subscription after this position receives all later changes.
    pub position: u64,
}

#[derive(Clone)]
pub struct Store {
    db: Database,
    meta: Keyspace,
    current: Arc<RwLock<Generation>>,
    pub changes: Publisher<Entry>,
}

#[derive(Clone)]
struct Generation {
    number: u64,
    data: Keyspace,
    index: Keyspace,
}

impl Store {
    pub fn open(path: impl AsRef<Path>) -> BoxResult<Self> {
        create_if_missing(path.as_ref())?;
        let db = Database::builder(path).open()?;
        let meta = db.keyspace("kontiki", KeyspaceCreateOptions::default)?;
        let number = load(&db.snapshot(), &meta, "generation")?.unwrap_or(0_u64);

        // fjall would create a missing keyspace, and the node would serve it as the state.
        if meta.contains_key("position")? {
            Generation::check_exists(&db, number)?;
        }

        // A crash during a restore leaves the previous or an unfinished generation behind. Only
        // `Generation::create_next` can safely delete an unfinished one.
        Generation::delete_obsolete(&db, &meta)?;

        let is_own = |name: &str| {
            name == "kontiki"
                || Generation::names(number).contains(&name.into())
                || Generation::number_in(name).is_some()
        };
        if let Some(other) = db.list_keyspace_names().iter().find(|name| !is_own(name)) {
            return Err(format!("the keyspace `{other}` would not be replicated").into());
        }

        let current = Arc::new(RwLock::new(Generation::open(&db, number)?));
        Ok(Self { db, meta, current, changes: Publisher::default() })
    }

    /// Returns the state machine for `Raft::builder`.
    pub fn machine(&self) -> Box<dyn StateMachine> {
        self.changes.wrap(blocking::machine(self.clone()))
    }

    /// Returns at most `limit` of the keys with this prefix that follow the key `after`.
    pub fn scan(&self, prefix: &str, after: &str, limit: usize) -> BoxResult<Page> {
        // A restore must not delete the generation during the scan.
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        let view = self.db.snapshot();
        let mut entries = Vec::new();
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        if prefix.len().max(after.len()) > usize::from(u16::MAX) {
            return Err("no key is so long".into());
        }

        for row in view.range::<&str, _>(&current.data, (start, Bound::Unbounded)).take(limit) {
            let (key, value) = row.into_inner()?;
            if !key.starts_with(prefix.as_bytes()) {
                break;
            }
            let key = str::from_utf8(&key)?;
            let value = str::from_utf8(&value)?;
            let (version, _) = current.stamp(&view, key)?;
            entries.push(Entry { key: key.into(), value: Some(value.into()), version });
        }

        let position: LogId = load(&view, &self.meta, "position")?.unwrap_or_default();
        Ok(Page { entries, position: position.index })
    }

    fn put(&self, at: LogId, put: Put) -> BoxResult<Reply> {
        if !(1..=MAX_KEY_BYTES).contains(&put.key.len()) {
            return self.commit(at, None).map(|()| Reply::InvalidKey);
        }
        let (version, _) = self.current().stamp(&self.db.snapshot(), &put.key)?;
        if put.if_version.is_some_and(|wanted| wanted != version) {
            return self.commit(at, None).map(|()| Reply::Conflict { version });
        }

        self.commit(at, Some(put))?;
        Ok(Reply::Stored { version: at.index, previous_version: version })
    }

    /// Stores changes of different keys, and their position, in one batch.
    fn commit(&self, at: LogId, changes: impl IntoIterator<Item = Put>) -> BoxResult<()> {
        let current = self.current();
        let view = self.db.snapshot();
        let mut batch = self.db.batch();
        let Generation { data, index, .. } = &current;

        for Put { key, value, ttl_ms, .. } in changes {
            // Move the key to its new place among the deadlines. A deleted key has none.
            let deadline = match ttl_ms {
                Some(ms) if value.is_some() => {
                    Some((LogTime::now() + Duration::from_millis(ms.into())).as_nanos())
                }
                _ => None,
            };
            let (_, old) = current.stamp(&view, &key)?;
            if old != deadline {
                if let Some(old) = old {
                    batch.remove(index, deadline_row(old, &key));
                }
                if let Some(deadline) = deadline {
                    batch.insert(index, deadline_row(deadline, &key), []);
                }
            }

            if let Some(value) = &value {
                batch.insert(data, &key, value);
                batch.insert(index, format!("v{key}"), serde_json::to_vec(&(at.index, deadline))?);
            } else {
                batch.remove(data, &key);
                batch.remove(index, format!("v{key}"));
            }
            self.changes.publish(at, Entry { key, value, version: at.index });
        }

        batch.insert(&self.meta, "position", at.to_string());
        Ok(batch.commit()?)
    }

    fn current(&self) -> Generation {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl BlockingStateMachine for Store {
    fn apply(&mut self, commands: Vec<Command>) -> BoxResult<Vec<Bytes>> {
        let apply = |command: Command| {
            command.started();
            let reply = self.put(command.log_id, serde_json::from_slice(&command.data)?)?;
            Ok(serde_json::to_vec(&reply)?.into())
        };
        commands.into_iter().map(apply).collect()
    }

    fn applied(&mut self) -> BoxResult<LogId> {
        Ok(load(&self.db.snapshot(), &self.meta, "position")?.unwrap_or_default())
    }

    fn sync(&mut self) -> BoxResult<LogId> {
        self.db.persist(PersistMode::SyncAll)?;
        self.applied()
    }

    fn claim(&mut self, owner: NodeId) -> BoxResult<NodeId> {
        if let Some(stored) = load(&self.db.snapshot(), &self.meta, "owner")? {
            return Ok(stored);
        }
        self.meta.insert("owner", owner.to_string())?;
        Ok(owner)
    }

    fn has_existing_data(&mut self) -> BoxResult<bool> {
        Ok(!self.current().data.is_empty()?)
    }

    fn has_repeatable_snapshots(&self) -> bool {
        true
    }

    fn snapshot(&mut self) -> BoxResult<WriteSnapshot> {
        let (view, Generation { data, index, .. }) = (self.db.snapshot(), self.current());
        Ok(write_pairs(move |write| {
            for (table, keyspace) in [(b"d", data), (b"i", index)] {
                for row in view.iter(&keyspace) {
                    let (key, value) = row.into_inner()?;
                    write(&[table, &*key].concat(), &value)?;
                }
            }
            Ok(())
        }))
    }

    fn check_backup(&mut self, snapshot: &mut dyn Read) -> BoxResult<()> {
        read_pairs(snapshot, |key, _| self.current().keyspace_of(key).map(drop))
    }

    fn restore(&mut self, meta: &SnapshotMeta, snapshot: &mut dyn Read) -> BoxResult<()> {
        let new = self.current().create_next(&self.db)?;
        read_pairs(snapshot, |key, value| Ok(new.keyspace_of(key)?.insert(&key[1..], value)?))?;

        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        let mut batch = self.db.batch().durability(Some(PersistMode::SyncAll));
        batch.insert(&self.meta, "generation", new.number.to_string());
        batch.insert(&self.meta, "obsolete", current.number.to_string());
        batch.insert(&self.meta, "position", meta.log_id.to_string());
        batch.remove(&self.meta, "owner");
        batch.commit()?;

        *current = new;
        Generation::delete_obsolete(&self.db, &self.meta)
    }

    fn next_deadline(&mut self) -> BoxResult<Option<LogTime>> {
        let Some(row) = self.current().index.prefix("t").next() else { return Ok(None) };
        Ok(Some(LogTime::from_nanos(u64::from_be_bytes(row.key()?[1..9].try_into()?))))
    }

    fn expire(&mut self, at: LogId, now: LogTime) -> BoxResult<()> {
        let due = b"t".to_vec()..deadline_row(now.as_nanos() + 1, "");
        let mut expired = Vec::new();
        for row in self.current().index.range(due).take(MAX_EXPIRED) {
            expired.push(Put { key: str::from_utf8(&row.key()?[9..])?.into(), ..Put::default() });
        }
        self.commit(at, expired)
    }
}

impl Generation {
    fn open(db: &Database, number: u64) -> BoxResult<Self> {
        let open = |name: String| db.keyspace(&name, KeyspaceCreateOptions::default);
        let [data, index] = Self::names(number).map(open);
        Ok(Self { number, data: data?, index: index? })
    }

    /// Creates an empty generation for a restore, and deletes those of interrupted restores.
    fn create_next(&self, db: &Database) -> BoxResult<Self> {
        let names = db.list_keyspace_names();
        let used: BTreeSet<u64> = names.iter().filter_map(|name| Self::number_in(name)).collect();
        let next = Self::open(db, used.last().unwrap_or(&0) + 1)?;

        // Delete only now, because the newest keyspace must never be deleted. After a restart,
        // fjall would give its id to a new keyspace. The old tombstone can hide that keyspace in
        // fjall's catalog, and the following restart then erases it with all its data.
        for number in used {
            if number != self.number {
                Self::delete(db, number)?;
            }
        }
        Ok(next)
    }

    fn check_exists(db: &Database, number: u64) -> BoxResult<()> {
        if let Some(name) = Self::names(number).iter().find(|name| !db.keyspace_exists(name)) {
            let advice = "move the database aside, and run `kontiki data reset` to join again";
            return Err(format!("the database has lost the keyspace `{name}`; {advice}").into());
        }
        Ok(())
    }

    fn delete(db: &Database, number: u64) -> BoxResult<()> {
        for name in Self::names(number).iter().filter(|name| db.keyspace_exists(name)) {
            db.delete_keyspace(db.keyspace(name, KeyspaceCreateOptions::default)?)?;
        }
        Ok(())
    }

    fn delete_obsolete(db: &Database, meta: &Keyspace) -> BoxResult<()> {
        let Some(number) = load(&db.snapshot(), meta, "obsolete")? else { return Ok(()) };
        Self::delete(db, number)?;
        Ok(meta.remove("obsolete")?)
    }

    fn names(number: u64) -> [String; 2] {
        [DATA, "kontiki-index"]
            .map(|name| if number == 0 { name.into() } else { format!("{name}#{number}") })
    }

    /// Returns the generation of a keyspace that a restore has created.
    fn number_in(name: &str) -> Option<u64> {
        let (_, suffix) = name.rsplit_once('#')?;
        let number = suffix.parse().ok()?;
        Self::names(number).contains(&name.into()).then_some(number)
    }

    /// Returns the version of a key, and its deadline.
    fn stamp(&self, view: &Snapshot, key: &str) -> BoxResult<(u64, Option<u64>)> {
        match view.get(&self.index, format!("v{key}"))? {
            Some(stamp) => Ok(serde_json::from_slice(&stamp)?),
            None => Ok((view.contains_key(&self.data, key)?.into(), None)),
        }
    }

    /// Returns the keyspace for a key in a snapshot.
    fn keyspace_of(&self, key: &[u8]) -> BoxResult<&Keyspace> {
        match key {
            [b'd', _, ..] => Ok(&self.data),
            [b'i', _, ..] => Ok(&self.index),
            _ => Err("the snapshot belongs to another application".into()),
        }
    }
}

/// fjall cannot open a database whose creation was interrupted, so that happens under another name.
fn create_if_missing(path: &Path) -> BoxResult<()> {
    if !path.try_exists()? {
        let new = path.with_extension("kontiki-new");
        let path = std::path::absolute(path)?;
        if new.try_exists()? {
            std::fs::remove_dir_all(&new)?;
        }
        drop(Database::builder(&new).open()?);
        std::fs::rename(new, &path)?;
        #[cfg(unix)]
        if let Some(parent) = path.parent() {
            std::fs::File::open(parent)?.sync_all()?;
        }
    }
    Ok(())
}

fn load<T: FromStr<Err: Into<BoxError>>>(
    view: &Snapshot,
    meta: &Keyspace,
    name: &str,
) -> BoxResult<Option<T>> {
    let Some(text) = view.get(meta, name)? else { return Ok(None) };
    str::from_utf8(&text)?.parse().map(Some).map_err(Into::into)
}

fn deadline_row(deadline: u64, key: &str) -> Vec<u8> {
    [b"t", &deadline.to_be_bytes()[..], key.as_bytes()].concat()
}

/// The keyspace of a service from before kontiki. A database with other ones does not open.
const DATA: &str = "data";
const MAX_KEY_BYTES: usize = 1_024;
/// If more keys are due, the node calls `expire` again.
const MAX_EXPIRED: usize = 5_000;
