//! `kontiki data`

use std::collections::BTreeSet;
use std::error::Error;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use clap::{Args, Subcommand};
use kontiki::host::StoppedHost;
use kontiki::recovery::{self, RecoveryError, StoppedServer};
use kontiki::runtime::{Runtime as _, Smol};
use kontiki::tls::Tls;
use kontiki::transport::Bind as _;
use kontiki::{ClusterId, LogId, Member, NodeId, Role};
use kontiki_transport_tcp::Tcp;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::util::SubscriberInitExt as _;

use self::restore::Restore;
use crate::skip::{self, Selection};
use crate::witness::Retirement;

mod host;
mod init;
mod peers;
mod restore;

/// Initialize, inspect and recover the data directory of a server.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Permit the listed servers to form a new, empty cluster.
    ///
    /// Run it once, on one server, which may be running. Never put it into a start script: servers
    /// that have lost their volumes would then serve an empty state.
    Init {
        /// The data directory.
        directory: PathBuf,
    },
    /// Print the identity, the members, the end of the log and the snapshots, and check them for
    /// corruption.
    Inspect {
        /// The data directory.
        directory: PathBuf,
        /// Print the data of this group, if the server has many groups.
        #[arg(long, value_name = "NUMBER")]
        group: Option<u64>,
    },
    Recover(Recover),
    Restore(Restore),
    /// Move the data aside, so that the server can join a cluster as a new one.
    Reset {
        /// The data directory.
        directory: PathBuf,
    },
}

/// Make this server the only voter of a new cluster, after the quorum was lost permanently, or
/// because a command stops every server.
///
/// Stop all servers first. Run this command on one server only: the one with the highest last
/// entry, which `inspect` prints. Without --yes, it only prints what it would do. If it is
/// interrupted, run it again.
///
/// If the server has many groups, this recovers all groups of which it has data.
#[derive(Args)]
pub(crate) struct Recover {
    /// The data directory.
    directory: PathBuf,
    /// Recover only this group, because most of its replicas were lost. The other servers continue
    /// to run. Remove the lost servers from the cluster first.
    #[arg(long, value_name = "NUMBER", conflicts_with = "peers")]
    group: Option<u64>,
    /// Change the data.
    #[arg(long)]
    yes: bool,
    /// Drop the command at this position, because it stops every server. All other commands are
    /// kept. The message of a server that stops contains the position. Can be repeated.
    #[arg(long, value_name = "TERM:INDEX")]
    skip: Vec<LogId>,
    /// A peers.json file of Nomad (protocol 3). It must contain this server.
    #[arg(long, value_name = "FILE")]
    peers: Option<PathBuf>,
    /// The address at which to listen for responses of the other members. The default is the
    /// address in the membership. If that is a name, the command listens at its port on all
    /// addresses.
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
    /// The file with the secret of the cluster, if the servers use one.
    #[arg(long, value_name = "FILE", conflicts_with = "tls")]
    secret_file: Option<PathBuf>,
    /// The directory with the certificates of this server, if the servers use TLS.
    #[arg(long, value_name = "DIR", requires = "cluster")]
    tls: Option<PathBuf>,
    /// The name of the cluster in the certificates.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Do not query the other members for a leader. Use it if they have another transport than TCP.
    #[arg(long)]
    skip_leader_check: bool,
    #[command(flatten)]
    witness: Retirement,
}

pub(crate) async fn run(command: &Command) -> Result<(), Box<dyn Error>> {
    // Show warnings: opening a log repairs its end, so the next start would not report the problem.
    let warnings = tracing_subscriber::fmt().with_max_level(LevelFilter::WARN).with_ansi(false);
    let _guard = warnings.with_writer(io::stderr).without_time().finish().set_default();

    match command {
        Command::Init { directory } => init::run(directory),
        Command::Inspect { directory, group } => match open(directory, *group).await? {
            Data::Host(host) => host::inspect(&host, directory, *group).await,
            Data::Server(server) => inspect(&server, directory, "").await,
        },
        Command::Recover(options) => match open(&options.directory, options.group).await? {
            Data::Host(host) => host::recover(options, host).await,
            Data::Server(server) => recover(options, *server).await,
        },
        Command::Restore(options) => restore::run(options).await,
        Command::Reset { directory } => restore::reset(directory).await,
    }
}

/// The data of a stopped server, which has one group or many.
enum Data {
    Host(StoppedHost),
    Server(Box<StoppedServer>),
}

async fn open(directory: &Path, group: Option<u64>) -> Result<Data, Box<dyn Error>> {
    match recovery::open(directory).await {
        Err(RecoveryError::SeveralGroups) => {
            Ok(Data::Host(StoppedHost::open(directory, Arc::new(Smol::new())).await?))
        }
        Ok(_) if group.is_some() => Err("the server has only one group, so omit --group".into()),
        opened => Ok(Data::Server(Box::new(opened?))),
    }
}

/// Prints the data of a server, or of one of its groups. The names of the snapshot files of a
/// group begin with the id of its replica, which is the `prefix`.
async fn inspect(
    server: &StoppedServer,
    directory: &Path,
    prefix: &str,
) -> Result<(), Box<dyn Error>> {
    let files = snapshot_files(directory, prefix)?;
    print_summary(server);
    print_data_loss(server);
    check_snapshots(server, files).await
}

/// Prints the identity of a server, the range of its log, and the members.
fn print_summary(server: &StoppedServer) {
    let membership = server.membership();
    println!("server      {}", server.id());
    println!("cluster     {}", server.cluster());
    println!("version     {}", membership.version());
    println!("last entry  {} (term:index)", server.last());
    println!("committed   {} or later", server.hard_state().commit());
    println!("log begins  after {}", server.base());

    for member in membership.members() {
        let role = if member.role == Role::Voter { "voter" } else { "learner" };
        println!("{role:11} {}", describe(member));
    }
    if let Some(object) = server.witness_object() {
        println!("witness     votes, with the object {object}");
    }
}

/// Prints the state of each snapshot, and returns an error if one is corrupt. `files` has the names
/// of all snapshot files on disk.
async fn check_snapshots(
    server: &StoppedServer,
    mut files: BTreeSet<String>,
) -> Result<(), Box<dyn Error>> {
    // Check each snapshot that the store lists, and remove its name from `files`.
    let mut first_error = None;
    for snapshot in server.snapshots().await? {
        let log_id = snapshot.log_id;
        let file_name = format!("snapshot-{:020}-{:020}", log_id.term, log_id.index);
        files.remove(&file_name);

        let result = server.check_snapshot(&snapshot).await;
        let state = if result.is_ok() { "valid" } else { "corrupt" };
        println!("snapshot    {log_id}, {} bytes, {state}", snapshot.size_bytes);
        if first_error.is_none() {
            first_error = result.err();
        }
    }

    // The store did not list the remaining files, so they are unreadable.
    for unreadable in &files {
        println!("{unreadable} is corrupt");
    }
    if !files.is_empty() {
        return Err("a snapshot is corrupt".into());
    }

    match first_error {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}

fn print_data_loss(server: &StoppedServer) {
    if let Some(loss) = server.data_loss() {
        println!("data loss   {loss}");
    }
}

/// Returns the names of all snapshot files, including corrupt ones. Those of a group begin with its
/// `prefix`, which the result does not contain.
fn snapshot_files(directory: &Path, prefix: &str) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(directory.join("snapshots"))? {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        if let Some(name) = name.strip_prefix(prefix)
            && name.starts_with("snapshot-")
        {
            names.insert(name.to_owned());
        }
    }
    Ok(names)
}

/// Makes a server the only voter of a new cluster. Without `--yes`, only prints the effects.
async fn recover(options: &Recover, mut server: StoppedServer) -> Result<(), Box<dyn Error>> {
    let selection = skip::select(&mut server, &options.skip).await?;
    if selection == Selection::AllSkippedBefore {
        println!("Nothing was changed. On each other server that still has its old data, run");
        println!("`kontiki data reset`. Then start all servers.");
        return Ok(());
    }

    let others = check_others(options, &server).await?;
    options.witness.run(&mut server, options.yes).await?;

    print_data_loss(&server);
    println!("server {} has all entries up to {}.", server.id(), server.last());
    println!("It {} the only voter of a new cluster.", if options.yes { "is" } else { "would be" });

    let id = server.id();
    if options.yes {
        server.recover(new_cluster()).await?;
    }
    print_next_steps(options, id, &others);
    Ok(())
}

fn new_cluster() -> ClusterId {
    let random = || Smol::new().random();
    ClusterId::from_random(random(), random())
}

/// Returns the other servers. Returns an error if one of them knows a leader.
async fn check_others(
    options: &Recover,
    server: &StoppedServer,
) -> Result<Vec<String>, Box<dyn Error>> {
    let others = other_servers(options, server)?;
    if !options.skip_leader_check {
        check_leader(options, server).await?;
    }
    Ok(others)
}

/// Prints what the operator has to do after a recovery.
fn print_next_steps(options: &Recover, id: NodeId, others: &[String]) {
    if !others.is_empty() {
        println!("These servers must not start with their old data:");
        for server in others {
            println!("  {server}");
        }
        println!("On each of them, run `kontiki data reset`. Then they can join.");
    }

    if options.yes {
        println!("Start server {id} now.");
    } else {
        println!("Nothing was changed. Run the command again with --yes.");
    }
}

/// Checks before a disaster recovery that the cluster is really down. Queries the other members on
/// behalf of the stopped `server`, and returns an error if one of them knows a leader.
async fn check_leader(options: &Recover, server: &StoppedServer) -> Result<(), Box<dyn Error>> {
    let Some(own_member) = server.membership().member(server.id()) else {
        return Err("this server is not a member of its cluster".into());
    };
    let own_address = own_member.address.as_str();
    let secret = options.secret_file.as_deref().map(kontiki::read_text).transpose()?;

    // Listen for the responses of the members at the first address that can be bound.
    let runtime = Arc::new(Smol::new());
    let mut last_bind_result = Err("there is no address to listen at".to_owned());
    for listen_address in listen_addresses(options, own_address) {
        // This transport only asks for a leader, so an open port exposes nothing.
        let mut tcp = Tcp::listen(listen_address).advertise(own_address).trust_network();
        if let Some(secret) = &secret {
            tcp = tcp.secret(secret);
        }
        if let (Some(directory), Some(cluster)) = (&options.tls, &options.cluster) {
            tcp = tcp.tls(Tls::new(cluster, directory));
        }
        last_bind_result =
            Box::new(tcp).bind(runtime.clone(), runtime.clone()).await.map_err(|error| {
                format!(
                    "cannot ask the other members for a leader (see --listen): {}",
                    kontiki::Chain(&error)
                )
            });
        if last_bind_result.is_ok() {
            break;
        }
    }
    let transport = last_bind_result?;

    println!("Asking the other members for a leader …");
    let leader = server.find_leader(&*runtime, transport, TIMEOUT).await;
    match leader.map_err(|error| format!("{error}; {HANDSHAKE_ADVICE}"))? {
        Some(member) => Err(format!(
            "the cluster has a leader, which {} has confirmed; it needs no recovery; replace the \
             failed servers instead",
            describe(&member)
        )
        .into()),
        None => Ok(()),
    }
}

/// Returns the addresses to try, in order. On its own machine, a name often belongs to a loopback
/// address, which the other members cannot reach.
fn listen_addresses(options: &Recover, advertised: &str) -> Vec<String> {
    if let Some(listen) = &options.listen {
        return vec![listen.clone()];
    }

    match advertised.rsplit_once(':') {
        Some((host, port)) if !host.starts_with('[') && host.parse::<IpAddr>().is_err() => {
            ["[::]", "0.0.0.0"].map(|any| format!("{any}:{port}")).into()
        }
        _ => vec![advertised.to_owned()],
    }
}

/// Describes the servers that could form the old cluster again.
fn other_servers(options: &Recover, server: &StoppedServer) -> Result<Vec<String>, String> {
    // A peers.json usually lists only the survivors, but the lost members are the danger.
    let mut others: Vec<String> = server.others().map(describe).collect();
    if let Some(file) = &options.peers {
        for peer in peers::others_in(file, server.id())? {
            let is_stored = server.others().any(|member| peer.id.parse() == Ok(member.id));
            if !is_stored {
                others.push(format!("{} at {}", peer.id, peer.address));
            }
        }
    }
    Ok(others)
}

fn describe(member: &Member) -> String {
    let name = if member.name.is_empty() { "without a name" } else { &member.name };
    format!("{} ({name}) at {}", member.id, member.address)
}

const HANDSHAKE_ADVICE: &str = "pass the --secret-file or --tls of the cluster, or stop all \
    servers and use --skip-leader-check";
/// The time in which a leader confirms its leadership and responds. Both sides may have to look up
/// a name, which takes five seconds if the first name server does not respond.
const TIMEOUT: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_moved_once() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let reset =
            || smol::block_on(run(&Command::Reset { directory: directory.path().to_owned() }));
        assert!(reset().is_err(), "there is no data");
        fs::create_dir(directory.path().join("log")).expect("the directory is writable");
        fs::write(directory.path().join("log/file"), "").expect("the directory is writable");
        reset().expect("there is data");
        assert!(directory.path().join("old-1/log/file").exists());
        assert!(reset().is_err(), "the data was moved");
    }
}
