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

use super::world::{STORE, World};
use crate::checker::{Invariant, hash};

pub(super) struct Objects {
    /// All contents that each object has had. The last one is `None` if it was deleted.
    pub(super) contents: BTreeMap<String, Vec<Option<Bytes>>>,
    /// The objects of witnesses, in the order of their creation.
    created: Vec<String>,
    /// The position there of the newest one that was replaced, so that its witness votes.
    newest: Option<usize>,
    /// A change cancels the operations that are on their way.
    pub(super) epoch: u64,
    pub(super) fault_percent: u8,
    pub(super) ignores_conditions: bool,
    /// The servers that cannot reach the store, and those that reach it slowly.
    pub(super) cut: BTreeSet<u64>,
    pub(super) slow: BTreeSet<u64>,
    /// The servers without the share. The names of their objects end with `@` and their number.
    pub(super) unmounted: BTreeSet<u64>,
    /// Set when a replacement that closes the record is late. The run then cuts the link.
    pub(super) has_late_close: bool,
    pub(super) operations: u64,
    rng: Rng,
}

/// The fields of a record that the checks need, as `docs/formats.md` describes them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record {
    pub(super) term: u64,
    pub(super) server: u64,
    pub(super) end: u64,
    pub(super) is_open: bool,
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
    pub(super) fn new(mut rng: Rng) -> Self {
        let ignores_conditions = rng.u8(..40) == 0;
        let percent = rng.choice([0, 10, 30]).filter(|_| !ignores_conditions);
        Self {
            contents: BTreeMap::new(),
            created: Vec::new(),
            newest: None,
            epoch: 0,
            fault_percent: percent.unwrap_or_default(),
            ignores_conditions,
            cut: BTreeSet::new(),
            slow: BTreeSet::new(),
            unmounted: BTreeSet::new(),
            has_late_close: false,
            operations: 0,
            rng,
        }
    }

    /// Returns the contents of the object of the newest witness.
    pub(super) fn newest(&mut self) -> Option<&mut Vec<Option<Bytes>>> {
        self.contents.get_mut(&self.created[self.newest?])
    }

    pub(super) fn record(&mut self) -> Option<Record> {
        Record::decode(self.newest()?.last()?.as_ref()?)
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

    /// Returns an error if the replacement violates a rule.
    fn replace(
        &mut self,
        name: &str,
        tag: Option<&str>,
        new: &Bytes,
    ) -> Result<bool, &'static str> {
        let old = self.read(name, false);
        if old.as_ref().map(|(_, tag)| tag.as_str()) != tag && !self.ignores_conditions {
            return Ok(false);
        }
        let all = self.contents.entry(name.to_owned()).or_default();
        let (existed, has_returned) = (!all.is_empty(), all.contains(&Some(new.clone())));
        all.push(Some(new.clone()));
        let Some(new) = Record::decode(new) else { return Ok(true) };
        let is_same_witness = |other: &String| other.split('@').next() == name.split('@').next();
        match old.and_then(|(content, _)| Record::decode(&content)) {
            _ if self.ignores_conditions => return Err("a store without conditions is used"),
            None if existed => return Err("a lost object was created again"),
            None if self.created.iter().any(is_same_witness) => {
                return Err("an object was created in two places");
            }
            None => self.created.push(name.to_owned()),
            Some(_) if name.contains('@') => return Err("a copy below a mount point is used"),
            Some(_) if has_returned => return Err("a content has returned"),
            Some(old) if old.term > new.term => return Err("a later term was replaced"),
            Some(_) => self.newest = self.newest.max(self.created.iter().position(|n| n == name)),
        }
        Ok(true)
    }

    /// Returns what happens to an operation, and when it arrives.
    fn draw(&mut self, server: u64, timeout: Duration) -> (Mishap, Duration) {
        use Mishap::{Late, Lost, Misleading, Repeated, ResponseLost};
        self.operations += 1;
        let mishaps = [Late, Late, Lost, Misleading, Misleading, Repeated, ResponseLost];
        let mishap = match self.rng.u8(..100) < self.fault_percent {
            _ if self.cut.contains(&server) => Lost,
            true => mishaps[self.rng.usize(..mishaps.len())],
            false => Mishap::None,
        };
        let max = match mishap {
            Late => MAX_DELAY * timeout,
            _ if self.slow.contains(&server) => timeout * 5 / 4,
            _ => timeout / 25,
        };
        (mishap, max.mul_f64(self.rng.f64()))
    }
}

impl Record {
    fn decode(content: &[u8]) -> Option<Self> {
        let number = |at: usize| Some(u64::from_le_bytes(*content.get(at..)?.first_chunk()?));
        let (term, server, end) = (number(48)?, number(56)?, number(72)?);
        Some(Self { term, server, end, is_open: *content.get(80)? == 1 })
    }
}

/// The connection of one server to the store.
pub(super) struct Connection {
    pub(super) server: u64,
    pub(super) world: Weak<World>,
}

impl Connection {
    fn locate(&self, name: &str) -> io::Result<String> {
        let world = self.world.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let name = world.objects().locate(name, self.server);
        Ok(name)
    }

    /// Executes an operation in the process of the store, so that it survives the server. `work`
    /// learns whether it should mislead.
    async fn send<T: Send + 'static>(
        &self,
        closes: bool,
        work: impl Fn(&World, bool) -> T + Send + 'static,
    ) -> io::Result<T> {
        let world = self.world.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        let timeout = world.options.election_timeout();
        let (mishap, delay) = world.objects().draw(self.server, timeout);
        world.objects().has_late_close |= closes && mishap == Mishap::Late;
        world.checker.sometimes(match mishap {
            Mishap::Late => "an operation on the witness was late",
            Mishap::Lost | Mishap::ResponseLost => "an operation on the witness had no response",
            Mishap::Misleading if closes => "a rejected replacement had succeeded",
            Mishap::Misleading => "a response of the witness was misleading",
            Mishap::None => "a server used the witness",
            Mishap::Repeated => "an operation on the witness was repeated",
        });
        let (store, epoch) = (world.sim.process(STORE), world.objects().epoch);
        let (sender, response) = oneshot::channel();
        Arc::clone(&store).spawn(Box::pin(async move {
            store.timer(store.now() + delay).await;
            if mishap == Mishap::Lost || world.objects().epoch != epoch {
                return store.timer(store.now() + timeout).await;
            }
            let result = work(&world, mishap == Mishap::Misleading);
            if mishap != Mishap::ResponseLost {
                drop(sender.send(result));
            }
            store.timer(store.now() + 50 * delay).await;
            if mishap == Mishap::Repeated && world.objects().epoch == epoch {
                work(&world, false);
            }
        }));
        response.await.map_err(|_| io::ErrorKind::ConnectionReset.into())
    }
}

#[async_trait]
impl Witness for Connection {
    async fn read(&self, name: &str) -> io::Result<Option<(Bytes, String)>> {
        let name = self.locate(name)?;
        self.send(false, move |world, is_old| world.objects().read(&name, is_old)).await
    }

    async fn replace(&self, name: &str, tag: Option<&str>, content: Bytes) -> io::Result<bool> {
        let (name, tag, record) =
            (self.locate(name)?, tag.map(str::to_owned), Record::decode(&content));
        let work = move |world: &World, is_misleading: bool| {
            let result = world.objects().replace(&name, tag.as_deref(), &content);
            world.checker.note(|| format!("{} becomes {record:?}: {result:?}", &name[33..]));
            if let Err(what) = result {
                world.checker.violated(Invariant::RecordKept, what.to_owned());
            }
            world.check_record();
            result == Ok(true) && !is_misleading
        };
        self.send(record.is_some_and(|record| !record.is_open), work).await
    }
}

/// The election timeouts after which all operations have arrived.
pub(super) const MAX_DELAY: u32 = 4;
