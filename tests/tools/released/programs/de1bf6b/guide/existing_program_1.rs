use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use kontiki::{Builder, Bytes, Error, Format, LogId, Node, Replicate, Replicated};
use kontiki::{runtime::Tokio, runtime::sim::Sim, transport::Bound};
use kontiki_transport_memory::Network;
use kontiki_transport_tcp::ServerOptions;

// 1. The existing type. It does not change.
#[derive(Default)]
struct Db {
    values: Mutex<BTreeMap<String, Bytes>>,
}

impl Db {
    fn get(&self, key: &str) -> Option<Bytes> {
        self.values.lock().unwrap().get(key).cloned()
    }

    fn set(&self, key: String, value: Bytes) -> Option<Bytes> {
        self.values.lock().unwrap().insert(key, value)
    }

    fn remove(&self, key: &str) -> Option<Bytes> {
        self.values.lock().unwrap().remove(key)
    }
}

// 2. List the calls that change it, and say how to copy and replace its content.
#[derive(serde::Serialize, serde::Deserialize)]
enum Call {
    Set(String, Bytes),
    Remove(String),
}

impl Replicate for Db {
    type Command = Call;
    type Response = Option<Bytes>;
    type Snapshot = BTreeMap<String, Bytes>;
    const FORMAT: Format = Format::MessagePack; // for binary values; the default is JSON

    fn apply(&self, _at: LogId, call: Call) -> Option<Bytes> {
        match call {
            Call::Set(key, value) => self.set(key, value),
            Call::Remove(key) => self.remove(&key),
        }
    }

    fn snapshot(&self) -> Self::Snapshot {
        self.values.lock().unwrap().clone()
    }

    fn restore(&self, values: Self::Snapshot) {
        *self.values.lock().unwrap() = values;
    }
}

// 3. Use this handle where the program had an `Arc<Db>`.
// The types above must be as visible as it is.
type SharedDb = Node<Replicated<Db>>;

async fn handle_request(db: &SharedDb, key: &str) -> Result<Option<Bytes>, Error> {
    db.propose(&Call::Set(key.into(), "value".into())).await?; // was `db.set(…)`
    Ok(db.read(|db| db.get(key)).await?) // was `db.get(key)`
}

// 4. Start it. `main` gets the options with `#[command(flatten)]` of clap, or from a file.
async fn open(options: &ServerOptions) -> Result<SharedDb, Error> {
    let builder = Node::builder(Tokio::current(), Replicated::new(Db::default()));
    let db = options.apply(builder).exactly_once().start().await?;
    db.ready(Duration::from_secs(60)).await?;
    Ok(db)
}

// 5. Test three servers on simulated machines.
async fn values_survive_a_killed_leader(sim: Sim) -> Result<(), Error> {
    let (network, addresses, mut servers) = (Network::new(sim.process(0)), ["a", "b", "c"], vec![]);
    for (machine, address) in (1..).zip(addresses) {
        let builder: Builder<SharedDb> =
            Node::builder(sim.process(machine), Replicated::new(Db::default()));
        let transport = Bound::new(network.endpoint(address), address);
        let builder = builder.data_dir("data").transport(transport).cluster(addresses);
        servers.push(builder.exactly_once().start().await?);
    }
    servers[0].ready(Duration::from_secs(60)).await?;
    handle_request(&servers[0], "before").await?;

    let leader = servers.iter().position(|db| db.status().can_serve).ok_or("no leader")?;
    sim.kill(1 + leader as u64);
    let survivor = &servers[(leader + 1) % 3];
    assert_eq!(handle_request(survivor, "after").await?, Some("value".into()));
    assert_eq!(survivor.read(|db| db.get("before")).await?, Some("value".into()));
    Ok(())
}

fn main() -> Result<(), Error> {
    tokio::runtime::Runtime::new()?.block_on(async {
        let db = open(&ServerOptions::default()).await?;
        assert_eq!(handle_request(&db, "key").await?, Some("value".into()));
        Ok::<(), Error>(db.shutdown().await?)
    })?;
    let sim = Sim::new(1);
    sim.run_until(Duration::from_secs(600), values_survive_a_killed_leader(sim.clone()))?
}
