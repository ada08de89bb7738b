//! A server with clients. It executes each line of its input, and responds with a line of numbers.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::{AsyncBufReadExt as _, StreamExt as _};
use kontiki::runtime::Smol;
use kontiki::{BoxResult, LogId, Raft};
use kontiki_sqlite::{Connection, Database, Error, Transaction};
use kontiki_transport_tcp::Tcp;

/// The table has no unique key, so that it shows a command that was applied twice.
pub(crate) const SCHEMA: &str = "CREATE TABLE IF NOT EXISTS rows (id INTEGER, data BLOB)";

/// An empty command creates the table. Every other one is an id and the data of a row.
pub(crate) fn apply(db: &Transaction<'_>, _: LogId, command: &[u8]) -> Result<Vec<u8>, Error> {
    match command.is_empty() {
        true => db.execute_batch(SCHEMA)?,
        false => insert(db, command)?,
    }
    Ok(Vec::new())
}

pub(crate) fn insert(db: &Connection, command: &[u8]) -> Result<(), Error> {
    let (id, data) = command.split_first_chunk().ok_or_else(|| Error::rejected("no id"))?;
    db.prepare_cached("INSERT INTO rows VALUES (?1, ?2)")?
        .execute((u64::from_le_bytes(*id), data))?;
    Ok(())
}

pub(crate) fn command(id: u64, bytes: usize) -> Vec<u8> {
    let mut command = vec![1; bytes];
    command[..8].copy_from_slice(&id.to_le_bytes());
    command
}

/// `kept_bytes` is the size of the log for followers that are behind.
pub(crate) async fn serve(
    directory: &Path,
    kept_bytes: u64,
    [listen, own]: [&str; 2],
    all: &[&str],
) -> BoxResult<()> {
    let database = Database::open(directory.join("state.db"), apply)?;
    let raft = Raft::builder(Smol::new(), database.machine())
        .data_dir(directory)
        .transport(Tcp::listen(listen).advertise(own))
        .cluster(all.iter().copied())
        .configure(|config| config.max_trailing_bytes = kept_bytes)
        .exactly_once()
        .start()
        .await?;
    let acknowledged =
        File::options().create(true).append(true).open(directory.join("acknowledged"));
    let (acknowledged, mut clients) = (Arc::new(acknowledged?), Vec::new());
    let mut lines = futures::io::BufReader::new(smol::Unblock::new(std::io::stdin())).lines();
    while let Some(line) = lines.next().await.transpose()? {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["create"] => drop(raft.propose("").await?),
            ["ids"] => write_ids(&raft, &database, &directory.join("ids")).await?,
            ["load", count, bytes, first] => {
                let (bytes, next) = (bytes.parse()?, Arc::new(AtomicU64::new(first.parse()?)));
                let client =
                    |_| run_client(raft.clone(), bytes, next.clone(), acknowledged.clone());
                clients = (0..count.parse::<u64>()?).map(client).map(smol::spawn).collect();
            }
            ["stop"] => clients.clear(),
            _ => {}
        }
        let s = raft.status();
        if let Some(reason) = s.stop_reason {
            return Err(reason.into());
        }
        let (leads, has_marks) =
            (u8::from(s.can_serve), u8::from(s.membership.version().kontiki >= 4));
        println!(
            "{leads} {has_marks} {} {} {} {}",
            s.applied, s.commit, s.log_bytes, s.snapshot_bytes
        );
    }
    Ok(())
}

async fn run_client(raft: Raft, bytes: usize, next: Arc<AtomicU64>, acknowledged: Arc<File>) {
    loop {
        let id = next.fetch_add(1, Ordering::Relaxed);
        match raft.propose(command(id, bytes)).await {
            Ok(_) => (&*acknowledged).write_all(&id.to_le_bytes()).expect("the disk has space"),
            Err(_) => drop(smol::Timer::after(std::time::Duration::from_millis(10)).await),
        }
    }
}

/// Writes the ids of all rows, in the order of the table.
async fn write_ids(raft: &Raft, database: &Database, path: &Path) -> BoxResult<()> {
    raft.ensure_linearizable().await?;
    let ids: Vec<[u8; 8]> = database.read(|db| {
        let mut select = db.prepare("SELECT id FROM rows ORDER BY rowid")?;
        select.query_map([], |row| row.get(0).map(u64::to_le_bytes))?.collect()
    })?;
    Ok(fs::write(path, ids.concat())?)
}
