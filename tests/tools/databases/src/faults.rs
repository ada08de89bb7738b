//! Fills a database while a server is down, interrupts its transfer, and kills servers under load.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use kontiki::BoxResult;

use crate::free_address;
use crate::proxy::Proxy;

pub(crate) fn run(size: u64) -> BoxResult<()> {
    let root = tempfile::tempdir_in("target")?;
    let listen = [free_address()?, free_address()?, free_address()?];
    let (proxy, last) = Proxy::start(listen[2].clone())?;
    let all = [listen[0].clone(), listen[1].clone(), last];
    let kept_bytes = kontiki::Config::default().max_trailing_bytes.min(size / 4).to_string();
    let mut servers = [0, 1, 2].map(|n| {
        let arguments =
            [&kept_bytes, &listen[n], &all[n]].into_iter().chain(&all).cloned().collect();
        Server { directory: root.path().join(n.to_string()), arguments, process: None }
    });
    servers.iter_mut().try_for_each(Server::start)?;
    for server in &mut servers {
        until(|| Ok(server.call("status")?.has_marks))?;
    }
    servers[0].call("create")?;
    fill(&mut servers, size)?;
    transfer(&mut servers, &proxy)?;
    kill(&mut servers)?;
    check(&mut servers)
}

fn fill(servers: &mut [Server; 3], size: u64) -> BoxResult<()> {
    servers[2].kill();
    let leader = leader(servers)?;
    let (server, mut log, mut snapshot) = (&mut servers[leader], 0, 0);
    server.load(16, 64 << 10)?;
    until(|| {
        let status = server.call("status")?;
        (log, snapshot) = (log.max(status.log_bytes), snapshot.max(status.snapshot_bytes));
        Ok(server.size()? >= size)
    })?;
    server.call("stop")?;
    println!(
        "state: {} MiB; largest log: {} MiB; largest snapshot: {snapshot} bytes",
        size >> 20,
        log >> 20
    );
    if snapshot > 100_000 { Err("the leader has written its state".into()) } else { Ok(()) }
}

fn transfer(servers: &mut [Server; 3], proxy: &Proxy) -> BoxResult<()> {
    let leader = leader(servers)?;
    let size = servers[leader].size()?;
    servers[leader].load(2, 1 << 10)?;
    proxy.cut_after.store(size / (CUTS + 3), Ordering::Relaxed);
    proxy.cuts_left.store(CUTS, Ordering::Relaxed);
    servers[2].start()?;
    let (began, before) = (Instant::now(), [servers[leader].memory(), servers[2].memory()]);
    let (commit, mut most) = (servers[leader].call("status")?.commit, before);
    until(|| {
        most = [most[0].max(servers[leader].memory()), most[1].max(servers[2].memory())];
        Ok(servers[2].call("status")?.applied >= commit)
    })?;
    let sent = proxy.bytes.load(Ordering::Relaxed) as f64 / size as f64;
    let [sender, receiver] = [0, 1].map(|n| (most[n] - before[n]) >> 10);
    println!(
        "transfer with {CUTS} cuts: {:.1?}, {sent:.2} times the state sent; additional memory: \
         {sender} MiB of the sender, {receiver} MiB of the receiver",
        began.elapsed()
    );
    match proxy.cuts_left.swap(0, Ordering::Relaxed) {
        0 => Ok(()),
        left => Err(format!("the transfer has ended before {left} of the cuts").into()),
    }
}

fn kill(servers: &mut [Server; 3]) -> BoxResult<()> {
    let (mut rng, mut restarts) = (fastrand::Rng::with_seed(1), Vec::new());
    servers.iter_mut().try_for_each(|server| server.load(2, 1 << 10))?;
    for _ in 0..KILLS {
        sleep(Duration::from_millis(rng.u64(500..2_000)));
        let (killed, old_leader) = (rng.usize(..3), leader(servers)?);
        servers[killed].kill();
        let commit = servers[leader(servers)?].call("status")?.commit;
        let began = Instant::now();
        servers[killed].start()?;
        until(|| Ok(servers[killed].call("status")?.applied > commit))?;
        restarts.extend((killed != old_leader).then(|| began.elapsed()));
        servers[killed].load(2, 1 << 10)?;
    }
    if restarts.is_empty() {
        return Err("only leaders were killed".into());
    }
    restarts.sort();
    let (median, longest) = (restarts[restarts.len() / 2], restarts[restarts.len() - 1]);
    println!(
        "{KILLS} kills; a follower applies new commands after {median:.2?}, at most {longest:.2?}"
    );
    Ok(())
}

/// Checks that all servers have the same rows, and each acknowledged one exactly once.
fn check(servers: &mut [Server; 3]) -> BoxResult<()> {
    servers.iter_mut().try_for_each(|server| server.call("stop").map(drop))?;
    let (mut tables, mut acknowledged) = (Vec::new(), Vec::new());
    // The last commands of the clients may still be committed.
    until(|| {
        tables.clear();
        for server in &mut *servers {
            server.call("ids")?;
            tables.push(read_ids(&server.directory.join("ids"))?);
        }
        Ok(tables.iter().all(|table| table.len() == tables[0].len()))
    })?;
    for server in servers {
        acknowledged.extend(read_ids(&server.directory.join("acknowledged"))?);
    }
    let rows = BTreeSet::from_iter(&tables[0]);
    let lost = acknowledged.iter().filter(|id| !rows.contains(id)).count();
    let (repeated, differ) =
        (tables[0].len() - rows.len(), tables.iter().any(|one| *one != tables[0]));
    println!("{} acknowledged inserts: {lost} lost, {repeated} repeated", acknowledged.len());
    if lost + repeated > 0 || differ { Err("the tables are wrong".into()) } else { Ok(()) }
}

fn read_ids(path: &Path) -> BoxResult<Vec<[u8; 8]>> {
    Ok(fs::read(path)?.as_chunks().0.to_vec())
}

fn leader(servers: &mut [Server; 3]) -> BoxResult<usize> {
    let mut leader = None;
    until(|| {
        for (n, server) in servers.iter_mut().enumerate().filter(|(_, one)| one.process.is_some()) {
            leader = if server.call("status")?.leads { Some(n) } else { leader };
        }
        Ok(leader.is_some())
    })?;
    Ok(leader.unwrap_or_default())
}

fn until(mut condition: impl FnMut() -> BoxResult<bool>) -> BoxResult<()> {
    let began = Instant::now();
    while !condition()? {
        if began.elapsed() > MAX_WAIT {
            return Err("the cluster makes no progress".into());
        }
        sleep(Duration::from_millis(10));
    }
    Ok(())
}

struct Server {
    directory: PathBuf,
    arguments: Vec<String>,
    process: Option<(Child, BufReader<ChildStdout>)>,
}

struct Status {
    leads: bool,
    /// The cluster has activated the version with marks.
    has_marks: bool,
    applied: u64,
    commit: u64,
    log_bytes: u64,
    snapshot_bytes: u64,
}

impl Server {
    fn start(&mut self) -> BoxResult<()> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("serve").arg(&self.directory).args(&self.arguments);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("no output")?);
        self.process = Some((child, output));
        self.call("status").map(drop)
    }

    fn kill(&mut self) {
        if let Some((mut child, _)) = self.process.take() {
            let _ = (child.kill(), child.wait());
        }
    }

    /// Replaces the clients of this server.
    fn load(&mut self, clients: u64, bytes: u64) -> BoxResult<()> {
        static LOADS: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        let first = LOADS.fetch_add(1, Ordering::Relaxed) << 32;
        self.call(&format!("load {clients} {bytes} {first}")).map(drop)
    }

    fn call(&mut self, line: &str) -> BoxResult<Status> {
        let (child, output) = self.process.as_mut().ok_or("the server is down")?;
        child.stdin.as_ref().ok_or("no input")?.write_all(format!("{line}\n").as_bytes())?;
        let mut response = String::new();
        output.read_line(&mut response)?;
        let numbers: Vec<u64> = response.split_whitespace().flat_map(str::parse).collect();
        let [leads, has_marks, applied, commit, log_bytes, snapshot_bytes] = numbers[..] else {
            return Err(format!("the server in {} has ended", self.directory.display()).into());
        };
        let (leads, has_marks) = (leads == 1, has_marks == 1);
        Ok(Status { leads, has_marks, applied, commit, log_bytes, snapshot_bytes })
    }

    fn size(&self) -> BoxResult<u64> {
        Ok(self.directory.join("state.db").metadata()?.len())
    }

    /// Returns the resident memory in KiB. Only Linux reports it.
    fn memory(&self) -> u64 {
        let id = self.process.as_ref().map_or(0, |(child, _)| child.id());
        let status = fs::read_to_string(format!("/proc/{id}/status")).unwrap_or_default();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

const CUTS: u64 = 10;
const KILLS: u64 = 20;
const MAX_WAIT: Duration = Duration::from_secs(1_800);
