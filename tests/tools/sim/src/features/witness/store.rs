//! The store of the witness, with all faults that its trait permits.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use fastrand::Rng;
use futures::channel::oneshot;
use kontiki::Bytes;
use kontiki::runtime::Runtime as _;
use kontiki::witness::Witness;

use crate::checker::{Invariant, hash};
use crate::cluster::Cluster;
use crate::options::Options;
use crate::random::{Stream, stream};

pub(crate) struct Objects {
    /// All contents that each object has had. The last one is `None` if it was deleted.
    contents: BTreeMap<String, Vec<Option<Bytes>>>,
    /// The objects of witnesses, in the order of their creation.
    created: Vec<String>,
    /// The position there of the newest one that was replaced, so that its witness votes.
    newest: Option<usize>,
    /// A change cancels the operations that are on their way.
    epoch: u64,
    pub(super) fault_percent: u8,
    ignores_conditions: bool,
    /// The servers that cannot reach the store, and those that reach it slowly.
    pub(super) cut: BTreeSet<u64>,
    pub(super) slow: BTreeSet<u64>,
    /// The servers without the share. The names of their objects end with `@` and their number.
    pub(super) unmounted: BTreeSet<u64>,
    /// Set when a replacement that closes the record is late. The run then cuts the link.
    pub(super) has_late_close: bool,
    /// Set while the leader may not have noticed an old copy of the object.
    pub(super) is_restored: bool,
    /// The number of operations of each server.
    operations: BTreeMap<u64, u64>,
    /// The number of replacements that are on their way.
    pending: u64,
    rng: Rng,
}

/// The fields of a record that the checks need, as `docs/formats.md` describes them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Record {
    pub(crate) term: u64,
    /// The Raft id of the writer, or 0 in the final record of a retired witness.
    pub(crate) server: u64,
    pub(crate) end_term: u64,
    pub(crate) end: u64,
    /// `true` while the writer commits alone. A closed record says that both voters are in sync.
    pub(crate) is_open: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mishap {
    Late,
    Lost,
    None,
    /// A read is old, or a replacement returns `false` although it has succeeded.
    Misleading,
    Repeated,
    ResponseLost,
}

impl Objects {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            contents: BTreeMap::new(),
            created: Vec::new(),
            newest: None,
            epoch: 0,
            fault_percent: 0,
            ignores_conditions: options.store_ignores_conditions,
            cut: BTreeSet::new(),
            slow: BTreeSet::new(),
            unmounted: BTreeSet::new(),
            has_late_close: false,
            is_restored: false,
            operations: BTreeMap::new(),
            pending: 0,
            rng: stream(options.seed, Stream::WitnessStore),
        }
    }

    /// Ends the faults of the servers' connections, and sets how many operations fail from now on.
    pub(crate) fn set_faults(&mut self, percent: u8) {
        self.fault_percent = percent;
        self.cut.clear();
        self.slow.clear();
        self.unmounted.clear();
    }

    /// Deletes the object of the newest witness.
    pub(super) fn lose_newest(&mut self) {
        self.overwrite_newest(None);
    }

    /// Replaces the object of the newest witness with an earlier content.
    pub(super) fn restore_newest(&mut self, old: Option<Bytes>) {
        self.is_restored = true;
        self.overwrite_newest(old);
    }

    /// Sets the content of the newest object, and cancels the operations that are on their way.
    fn overwrite_newest(&mut self, content: Option<Bytes>) {
        self.epoch += 1;
        if let Some(newest) = self.newest
            && let Some(versions) = self.contents.get_mut(&self.created[newest])
        {
            versions.push(content);
        }
    }

    /// Deletes the copies that [`copy_first_record`](Self::copy_first_record) has made.
    pub(super) fn remove_copies(&mut self) {
        self.contents.retain(|name, _| !name.contains('@') || self.created.contains(name));
    }

    /// Returns the content of the object of the newest witness.
    pub(super) fn content(&self) -> Option<Bytes> {
        self.contents.get(&self.created[self.newest?])?.last()?.clone()
    }

    pub(crate) fn record(&self) -> Option<Record> {
        Record::decode(&self.content()?)
    }

    pub(super) fn operations_of(&self, servers: &[u64]) -> u64 {
        servers.iter().filter_map(|n| self.operations.get(n)).sum()
    }

    /// Returns the names of all objects.
    pub(crate) fn names(&self) -> Vec<String> {
        self.contents.keys().filter(|name| !name.contains('@')).cloned().collect()
    }

    /// Returns whether no replacement is on its way to the store.
    pub(crate) fn is_idle(&self) -> bool {
        self.pending == 0
    }

    /// Puts the first record of the newest witness below the mount point of a server.
    pub(super) fn copy_first_record(&mut self, server: u64) {
        let Some(name) = self.newest.map(|at| &self.created[at]) else { return };
        let first = self.contents[name][..1].to_vec();
        self.contents.entry(format!("{name}@{server}")).or_insert(first);
    }

    /// Returns the object that a server finds under a name.
    fn locate(&self, name: &str, server: u64) -> String {
        if self.unmounted.contains(&server) { format!("{name}@{server}") } else { name.to_owned() }
    }

    fn read(&mut self, name: &str, is_old: bool) -> Option<(Bytes, String)> {
        let age = if is_old { self.rng.usize(1..4) } else { 0 };
        let content = self.contents.get(name)?.iter().rev().nth(age)?.clone()?;
        Some((content.clone(), hash(0, &content).to_string()))
    }

    /// Executes a compare-and-swap on the simulated store of the witness. `tag` identifies the
    /// expected content, and is `None` if the object must not exist.
    ///
    /// Returns whether the object was written, or an error if kontiki must never make this write.
    fn replace(
        &mut self,
        name: &str,
        tag: Option<&str>,
        new: &Bytes,
    ) -> Result<bool, &'static str> {
        let is_stale_read = false;
        let old = self.read(name, is_stale_read);
        let stored_tag = old.as_ref().map(|(_, old_tag)| old_tag.as_str());
        // Some runs simulate a defective store, which writes even if the tags differ.
        if stored_tag != tag && !self.ignores_conditions {
            return Ok(false);
        }

        let versions = self.contents.entry(name.to_owned()).or_default();
        let has_ever_existed = !versions.is_empty();
        let repeats_content = versions.contains(&Some(new.clone()));
        versions.push(Some(new.clone()));

        // The rules below apply only to contents that are the record of a witness.
        let Some(new_record) = Record::decode(new) else { return Ok(true) };
        if self.ignores_conditions {
            return Err("a store without conditions is used");
        }

        match old.and_then(|(content, _)| Record::decode(&content)) {
            None if has_ever_existed => return Err("a lost object was created again"),
            None => self.register_creation(name)?,
            // A server whose network share is not mounted writes to a local `NAME@SERVER`.
            Some(_) if name.contains('@') => return Err("a copy below a mount point is used"),
            // Each content must be unique, or a delayed compare-and-swap could match it again.
            Some(_) if repeats_content => return Err("a content has returned"),
            Some(old_record) if old_record.term > new_record.term => {
                return Err("a later term was replaced");
            }
            Some(_) => self.register_use(name),
        }
        Ok(true)
    }

    /// Records the creation of a witness. Fails if it was already created, either as `NAME` on the
    /// network share or as a local `NAME@SERVER`.
    fn register_creation(&mut self, name: &str) -> Result<(), &'static str> {
        let is_same_witness = |other: &String| other.split('@').next() == name.split('@').next();
        if self.created.iter().any(is_same_witness) {
            return Err("an object was created in two places");
        }
        self.created.push(name.to_owned());
        Ok(())
    }

    /// Records a valid update of a witness, to track the newest witness that is in use.
    fn register_use(&mut self, name: &str) {
        let creation_index = self.created.iter().position(|created| created == name);
        self.newest = self.newest.max(creation_index);
    }

    /// Returns what happens to an operation, and when it arrives.
    fn draw(&mut self, server: u64, timeout: Duration) -> (Mishap, Duration) {
        use Mishap::{Late, Lost, Misleading, Repeated, ResponseLost};
        *self.operations.entry(server).or_default() += 1;
        let mishaps = [Late, Late, Lost, Misleading, Misleading, Repeated, ResponseLost];

        let is_faulty = self.rng.u8(..100) < self.fault_percent;
        let mishap = if self.cut.contains(&server) {
            Lost
        } else if is_faulty {
            mishaps[self.rng.usize(..mishaps.len())]
        } else {
            Mishap::None
        };

        let max = match mishap {
            Late => MAX_DELAY_TIMEOUTS * timeout,
            _ if self.slow.contains(&server) => timeout * 5 / 4,
            _ => timeout / 25,
        };
        (mishap, max.mul_f64(self.rng.f64()))
    }
}

impl Record {
    fn decode(content: &[u8]) -> Option<Self> {
        let number =
            |offset: usize| Some(u64::from_le_bytes(*content.get(offset..)?.first_chunk()?));
        let term = number(48)?;
        let server = number(56)?;
        let end_term = number(64)?;
        let end = number(72)?;
        Some(Self { term, server, end_term, end, is_open: *content.get(80)? == 1 })
    }
}

/// The connection of one server to the store.
pub(crate) struct Connection {
    pub(crate) server: u64,
    pub(crate) cluster: Weak<Cluster>,
}

impl Connection {
    fn locate(&self, name: &str) -> io::Result<String> {
        let cluster = self.cluster.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let name = cluster.objects().locate(name, self.server);
        Ok(name)
    }

    /// Sends an operation to the simulated store of the witness, where it may be delayed, lost or
    /// repeated. It runs in the store's process, so it can take effect after the server has
    /// crashed.
    ///
    /// `record` is what the operation writes, if it writes a record. `work` executes the operation.
    /// Its flag requests a misleading result: a stale read, or a successful write reported as
    /// failed.
    async fn send<T: Send + 'static>(
        &self,
        record: Option<Record>,
        work: impl Fn(&Cluster, bool) -> T + Send + 'static,
    ) -> io::Result<T> {
        let cluster = self.cluster.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let timeout = cluster.options.election_timeout();
        let writes_record = record.is_some();
        // Count the write as in flight until it reaches the store.
        if writes_record {
            cluster.objects().pending += 1;
        }

        // Decide now what goes wrong with the operation.
        let (mishap, delay) = cluster.objects().draw(self.server, timeout);
        Self::record_mishap(&cluster, mishap, record);

        let store = cluster.sim.process(STORE);
        // The epoch changes if a fault overwrites the object, which cancels pending operations.
        let epoch = cluster.objects().epoch;
        let (sender, response) = oneshot::channel();
        Arc::clone(&store).spawn(Box::pin(async move {
            store.timer(store.now() + delay).await;

            if writes_record {
                cluster.objects().pending -= 1;
            }
            if mishap == Mishap::Lost || cluster.objects().epoch != epoch {
                // The caller gets an error when this task ends, and drops the sender.
                return store.timer(store.now() + timeout).await;
            }

            let result = work(&cluster, mishap == Mishap::Misleading);
            if mishap != Mishap::ResponseLost {
                drop(sender.send(result));
            }

            // If the request is repeated, its duplicate arrives much later.
            store.timer(store.now() + 50 * delay).await;
            if mishap == Mishap::Repeated && cluster.objects().epoch == epoch {
                let is_misleading = false;
                work(&cluster, is_misleading);
            }
        }));
        response.await.map_err(|_| io::ErrorKind::ConnectionReset.into())
    }

    /// Tells the run and the coverage report what goes wrong with an operation. `record` is what
    /// the operation writes, if it writes a record.
    fn record_mishap(cluster: &Cluster, mishap: Mishap, record: Option<Record>) {
        let declares_in_sync = record.is_some_and(|record| !record.is_open);
        if declares_in_sync && mishap == Mishap::Late {
            // Tell the run, which may then cut the link between the voters to make this write
            // stale.
            cluster.objects().has_late_close = true;
        }
        cluster.checker.sometimes(match mishap {
            Mishap::Late => "an operation on the witness was late",
            Mishap::Lost | Mishap::ResponseLost => "an operation on the witness had no response",
            Mishap::Misleading if declares_in_sync => "a rejected replacement had succeeded",
            Mishap::Misleading => "a response of the witness was misleading",
            Mishap::None => "a server used the witness",
            Mishap::Repeated => "an operation on the witness was repeated",
        });
    }
}

#[async_trait]
impl Witness for Connection {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        let name = self.locate(name)?;
        let server = self.server;
        let work = move |cluster: &Cluster, is_old| {
            cluster.checker.note(|| format!("server {server} reads {}", &name[33..]));
            cluster.objects().read(&name, is_old)
        };
        self.send(None, work).await
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        let name = self.locate(name)?;
        let tag = tag.map(str::to_owned);
        let record = Record::decode(&content);

        let work = move |cluster: &Cluster, is_misleading: bool| {
            let result = cluster.objects().replace(&name, tag.as_deref(), &content);
            cluster.checker.note(|| format!("{} becomes {record:?}: {result:?}", &name[33..]));

            if let Err(what) = result {
                cluster.checker.violated(Invariant::RecordKept, what.to_owned());
            }
            if let (Ok(true), Some(record)) = (result, record) {
                cluster.checker.record_written(record);
            }
            cluster.check_record();
            result == Ok(true) && !is_misleading
        };
        self.send(record, work).await
    }
}

/// The process of the store.
const STORE: u64 = 91;
/// The election timeouts after which all operations have arrived.
pub(super) const MAX_DELAY_TIMEOUTS: u32 = 4;
