//! A replicated key-value server with one process per node.
//!
//! ```text
//! ALL=127.0.0.1:4647,127.0.0.1:4657
//! cargo run --example kv -- --name n1 --data target/n1 --cluster $ALL \
//!     --peer 127.0.0.1:4647 --http 127.0.0.1:4646
//! cargo run --example kv -- --name n2 --data target/n2 --cluster $ALL \
//!     --peer 127.0.0.1:4657 --http 127.0.0.1:4656
//! curl -X PUT --data hello 127.0.0.1:4656/kv/greeting
//! ```
//!
//! The server prints one line when it is ready, and one line for each change of the leader or the
//! membership. It also names the servers that fail or return, and prints the status of a witness.
//! On Ctrl-C or SIGTERM, it transfers its leadership and exits.
//!
//! `/kv/{key}` supports GET (with `consistency`), PUT (with `cas` or `cas_index`) and DELETE.
//! `/kv?prefix=` lists keys. The operator API is on the same port. Keys and values are bytes: use
//! percent escapes for special characters in a key. Keys that are not UTF-8 are listed with percent
//! escapes.
//!
//! GET also waits for changes, as the blocking queries of Consul and Nomad do. Pass the header
//! `x-kv-index` of the last response as `index`, even if it is lower than before. The response
//! follows when the key has a higher index, when a backup is restored, or after `wait`:
//!
//! ```text
//! curl -i '127.0.0.1:4646/kv/greeting?index=7&wait=30s'
//! ```

mod access;
#[cfg(feature = "grpc")]
mod grpc;
mod map;

use std::mem::discriminant;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgGroup, Args, Parser, ValueEnum};
use futures::future::select;
use kontiki::http::{HttpWitness, Server, ServerConfig};
use kontiki::operator::{ApiConfig, OperatorApi};
use kontiki::recovery::RecoveryError;
use kontiki::runtime::{AsyncStd, Net, Runtime, Smol, Tokio};
use kontiki::storage::{FileStoreConfig, StorageError};
use kontiki::tls::Tls;
use kontiki::transport::Bind;
use kontiki::witness::SharedFolder;
use kontiki::{
    Chain, Config, EventKind, Events, JoinError, JoinPolicy, LostDiskStep, Member, Node, Raft,
    Status, recovery,
};
use kontiki_examples::front::Front;
use kontiki_examples::output::{self, Failure, say};
use kontiki_examples::service::{MAX_COMMAND_BYTES, Service};
use kontiki_examples::signals;
use kontiki_examples::store::Store;
use kontiki_transport_http::Http;
use kontiki_transport_quic::Quic;
use kontiki_transport_tcp::Tcp;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use self::access::Access;
use self::map::PersistentMap;

/// A replicated key-value server.
#[derive(Parser)]
#[command(group(ArgGroup::new("first").args(["bootstrap", "cluster", "join"])))]
struct Options {
    /// The name of this server.
    #[arg(long)]
    name: String,
    /// The directory for the log and the snapshots.
    #[arg(long)]
    data: PathBuf,
    /// Do not start unless a disk is mounted at this directory.
    #[arg(long)]
    require_mount: bool,
    /// The address on which the server listens for its peers. They connect to the same address.
    /// With `--transport http`, the address at which they reach the HTTP port.
    #[arg(long)]
    peer: String,
    /// The transport between servers. `quic` requires `--tls`. `http` and `grpc` require a
    /// `--secret-file`, and `grpc` also the feature of this name.
    #[arg(long, value_enum, default_value_t = TransportKind::Tcp)]
    transport: TransportKind,
    /// The address on which the server listens for HTTP.
    #[arg(long)]
    http: String,
    /// The peer addresses of all servers, including this one. Pass the same list at each start. The
    /// servers form a cluster once, beyond loopback after `kontiki data init`. A server that has
    /// lost its disk joins it again.
    #[arg(long, value_delimiter = ',')]
    cluster: Vec<String>,
    /// Form a new cluster with this server as the only member. After the loss of its disk, this
    /// forms a second cluster, so prefer `--cluster`.
    #[arg(long)]
    bootstrap: bool,
    /// Join the cluster that these peers belong to.
    #[arg(long, value_delimiter = ',')]
    join: Vec<String>,
    /// With two servers, the folder or the URL of their witness.
    #[arg(long)]
    witness: Option<String>,
    /// A file with the token for the URL of the witness.
    #[arg(long, requires = "witness")]
    witness_token_file: Option<PathBuf>,
    /// A file with the secret of the cluster, which protects the connections between its servers.
    /// Beyond loopback, a server needs this, `--tls` or `--trust-network`.
    #[arg(long)]
    secret_file: Option<PathBuf>,
    /// Use neither a secret nor certificates, because no other host can reach the peer port. With
    /// `--transport http`, permits plain HTTP.
    #[arg(long)]
    trust_network: bool,
    /// A file with the secret that servers need to join. It is the same on all servers.
    #[arg(long)]
    join_secret_file: Option<PathBuf>,
    /// Encrypt the connections between servers with the certificates in this directory.
    #[arg(long)]
    tls: Option<PathBuf>,
    /// The name of the cluster in the certificates.
    #[arg(long, default_value = "kv", requires = "tls")]
    tls_cluster: String,
    /// Serve HTTPS with the same certificates.
    #[arg(long, requires = "tls")]
    https: bool,
    /// The async runtime to use.
    #[arg(long, value_enum, default_value_t = RuntimeKind::Smol)]
    runtime: RuntimeKind,
    /// The region that the operator API reports and accepts.
    #[arg(long, default_value = "global")]
    region: String,
    /// Enable ACLs, with the management tokens in this file, one per line. Unless `--http` is a
    /// loopback address, this is required, and `/kv` needs a token, too.
    #[arg(long)]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    scale: Scale,
}

/// Sizes and times. Tests set small values, so that rare events happen often.
#[derive(Args)]
#[command(next_help_heading = "For tests")]
struct Scale {
    /// The size of a log segment.
    #[arg(long, default_value_t = 16 << 20)]
    segment_bytes: u64,
    /// The number of entries after which a snapshot is taken.
    #[arg(long, default_value_t = Config::default().snapshot_after_entries)]
    snapshot_after: u64,
    /// The number of entries before a snapshot that are kept in the log.
    #[arg(long, default_value_t = Config::default().trailing_entries)]
    trailing: u64,
    /// The minimum time between two snapshots.
    #[arg(long, default_value_t = 5_000)]
    min_snapshot_interval_ms: u64,
    /// The time without a leader after which a server starts an election.
    #[arg(long, default_value_t = 1_000)]
    election_timeout_ms: u64,
    /// The time after which a server without data takes the place of a voter, or 0 for never.
    #[arg(long, default_value_t = 120_000)]
    replace_lost_after_ms: u64,
}

#[derive(Clone, Copy, ValueEnum)]
enum RuntimeKind {
    AsyncStd,
    Smol,
    Tokio,
}

#[derive(Clone, Copy, ValueEnum)]
enum TransportKind {
    Grpc,
    Http,
    Quic,
    Tcp,
}

fn main() -> ExitCode {
    let options = Options::parse();
    // A debug build copies the future several times, and the main thread has only 1 MiB of stack on
    // Windows.
    let ended = match options.runtime {
        RuntimeKind::Smol => smol::block_on(Box::pin(run(Smol::new(), options))),
        RuntimeKind::AsyncStd => async_std::task::block_on(Box::pin(run(AsyncStd::new(), options))),
        RuntimeKind::Tokio => match tokio::runtime::Runtime::new() {
            Ok(tokio) => tokio.block_on(Box::pin(run(Tokio::new(tokio.handle().clone()), options))),
            Err(error) => Err(error.into()),
        },
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => output::fail("kv", &*failure),
    }
}

/// Runs the server until it fails or a signal arrives. If the leader has removed it, it joins again
/// as a new server.
async fn run<R: Runtime + Net + Clone>(runtime: R, options: Options) -> Result<(), Failure> {
    let mut shutdown = kontiki::shutdown_signal()?;
    let metrics = PrometheusBuilder::new().install_recorder()?;
    while serve(&runtime, &options, metrics.clone(), &mut shutdown).await? {
        while let Err(error) = recovery::join_again(&options.data).await {
            // A snapshot that takes longer than the shutdown still uses the stores.
            let RecoveryError::Storage(StorageError::Busy { .. }) = error else {
                return Err(error.into());
            };
            runtime.timer(runtime.now() + Duration::from_secs(1)).await;
        }
    }
    Ok(())
}

/// Serves requests until a signal arrives, or until the leader removes this server. Returns `true`
/// in the second case.
async fn serve<R: Runtime + Net + Clone>(
    runtime: &R,
    options: &Options,
    metrics: PrometheusHandle,
    shutdown: &mut kontiki::ShutdownSignal,
) -> Result<bool, Failure> {
    let access = Access::new(&options.http, options.token_file.as_deref())?;
    let tls = options.tls.as_ref().map(|directory| Tls::new(&options.tls_cluster, directory));

    // Open the HTTP port first, because the transport may use it.
    let shared = Arc::new(runtime.clone());
    let front = Arc::<Front>::default();
    let net: Arc<dyn Net> = match tls.clone() {
        Some(tls) if options.https => tls.wrap_for_clients(shared.clone())?,
        _ => shared.clone(),
    };
    let bound = Server::bind(shared, net, &options.http, front.clone(), ServerConfig::default());
    let server = bound.await?;

    // Start the node, and then serve the store and the operator API.
    let starting = start_node(runtime, options, transport(options, tls, &front)?);
    let Some(node) = signals::until(shutdown, starting).await.transpose()? else {
        return Ok(false);
    };
    let raft = node.raft().clone();
    let api = ApiConfig { region: options.region.clone(), ..ApiConfig::default() };
    let operator = OperatorApi::new(raft.clone(), access.operator.clone(), api);
    let operator = Arc::new(operator.with_prometheus(move || metrics.render()));
    front.serve(access.protect(Service { node, operator }));

    let work = async {
        // With a list, the node forms or joins the cluster by itself.
        if options.cluster.is_empty() {
            form_or_join(runtime, &raft, options).await?;
        }
        let name = &options.name;
        let id = raft.id();
        let http = server.local_address();
        say(format_args!("{name} is {id}; HTTP on {http}, peers on {}", raft.address()));
        runtime.spawn(Box::pin(report_failures(raft.events())));
        report(&raft, options).await
    };
    let ended = signals::until(shutdown, work).await.transpose();

    // The HTTP transport needs the server until the node has transferred its leadership. Requests
    // that wait for a change end with the node.
    let stopped = raft.run_until(async {}).await;
    select(Box::pin(server.shutdown()), runtime.timer(runtime.now() + DRAIN_TIMEOUT)).await;

    let was_removed = ended?.is_some();
    stopped?;
    Ok(was_removed)
}

fn transport(options: &Options, tls: Option<Tls>, front: &Front) -> Result<Box<dyn Bind>, Failure> {
    let secret = read_secret(options.secret_file.as_deref())?;
    Ok(match (options.transport, tls) {
        #[cfg(feature = "grpc")]
        (TransportKind::Grpc, None) => {
            let secret = secret.ok_or("--transport grpc needs a --secret-file")?;
            Box::new(grpc::serve(&options.peer, &secret)?)
        }
        (TransportKind::Grpc, _) => {
            return Err("--transport grpc needs the feature `grpc`, and has no --tls".into());
        }
        (TransportKind::Http, _) => {
            let secret = secret.ok_or("--transport http needs a --secret-file")?;
            let http = Http::new(secret).advertise(&options.peer);
            front.serve_peers(http.handler());
            match &options.tls {
                Some(directory) if options.https => Box::new(http.https(directory.join("ca.crt"))),
                _ if options.trust_network => Box::new(http.trust_network()),
                _ => Box::new(http),
            }
        }
        (TransportKind::Quic, Some(tls)) => Box::new(Quic::listen(&options.peer, tls)),
        (TransportKind::Quic, None) => return Err("--transport quic needs --tls".into()),
        (TransportKind::Tcp, tls) => {
            let mut tcp = Tcp::listen(&options.peer);
            if let Some(secret) = secret {
                tcp = tcp.secret(secret);
            }
            if let Some(tls) = tls {
                tcp = tcp.tls(tls);
            }
            if options.trust_network {
                tcp = tcp.trust_network();
            }
            Box::new(tcp)
        }
    })
}

/// Configures and starts the node. It need not be a member of a cluster yet.
async fn start_node<R>(
    runtime: &R,
    options: &Options,
    transport: Box<dyn Bind>,
) -> Result<Node<Store<PersistentMap>>, Failure>
where
    R: Runtime + Net + Clone,
{
    let scale = &options.scale;
    let secret = read_secret(options.join_secret_file.as_deref())?;
    let mut builder = Node::builder(runtime.clone(), Store::default())
        .data_dir(&options.data)
        .transport(transport)
        .name(&options.name)
        .cluster(&options.cluster)
        .exactly_once()
        .store_config(FileStoreConfig { segment_bytes: scale.segment_bytes })
        .configure(|config| {
            if let Some(secret) = secret {
                config.join_policy = JoinPolicy::new().with_secret(secret);
            }
            config.max_command_bytes = MAX_COMMAND_BYTES;
            config.snapshot_after_entries = scale.snapshot_after;
            config.trailing_entries = scale.trailing;
            config.min_snapshot_interval = Duration::from_millis(scale.min_snapshot_interval_ms);
            config.election_timeout = Duration::from_millis(scale.election_timeout_ms);
            config.replace_lost_after = Duration::from_millis(scale.replace_lost_after_ms);
        });
    if options.require_mount {
        builder = builder.require_mount();
    }

    // A witness is either behind a URL, or in a shared directory.
    match &options.witness {
        Some(url) if url.contains("://") => {
            let mut witness = HttpWitness::new(runtime.clone(), url)?;
            if let Some(path) = &options.witness_token_file {
                witness = witness.with_token(witness_token(path)?);
            }
            builder = builder.witness(witness);
        }
        Some(_) if options.witness_token_file.is_some() => {
            return Err("--witness-token-file needs a URL in --witness".into());
        }
        Some(directory) => builder = builder.witness(SharedFolder::new(directory)),
        None => {}
    }

    Ok(builder.start().await?)
}

fn read_secret(file: Option<&Path>) -> Result<Option<String>, Failure> {
    let Some(path) = file else { return Ok(None) };
    let secret = kontiki::read_text(path)?;
    Ok(Some(secret))
}

fn witness_token(path: &Path) -> Result<String, Failure> {
    let token = kontiki::read_text(path)?;
    let is_word = !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    if !is_word || token.starts_with('#') {
        let rule = "the token must be one word of ASCII characters, without a comment";
        return Err(format!("{}: {rule}", path.display()).into());
    }
    Ok(token)
}

/// Forms or joins a cluster if the data directory is empty. Otherwise, checks that the options
/// match the stored state.
async fn form_or_join(
    runtime: &dyn Runtime,
    raft: &Raft,
    options: &Options,
) -> Result<(), Failure> {
    let me = Member::voter(raft.id(), raft.address()).with_name(&options.name);
    if !raft.status().cluster.is_nil() {
        return check_options(raft, options, me).map_err(Into::into);
    }

    if raft.status().lost_disks.iter().any(|lost| lost.step == LostDiskStep::KeepsOldData) {
        // The node looks for its old members itself. They may all have other addresses now.
        while raft.wait_until(SEARCH_TIME, |status| !status.cluster.is_nil()).await.is_err() {
            if let Err(JoinError::Stopped(reason)) = raft.join(&options.join).await {
                return Err(reason.into());
            }
        }
        return Ok(());
    }

    if options.bootstrap {
        raft.bootstrap(vec![me], "").await?;
        return Ok(std::fs::write(options.data.join(FOUNDER), raft.id().to_string())?);
    }

    if options.join.is_empty() {
        let data = options.data.display();
        return Err(format!(
            "{data} is empty: pass --bootstrap or --join, or a list with --cluster"
        )
        .into());
    }
    join(runtime, raft, options).await
}

/// Joins a cluster. Repeats the request if this server has lost its disk, until it gets its place.
async fn join(runtime: &dyn Runtime, raft: &Raft, options: &Options) -> Result<(), Failure> {
    use LostDiskStep::{HasWitness, SwitchedOff, Unsuitable};
    let mut shown = None;
    loop {
        let error = match raft.join(&options.join).await {
            Ok(()) => return Ok(()),
            Err(JoinError::CatchingUp) => {
                say(format_args!("{} is still catching up", options.name));
                return Ok(());
            }
            Err(error @ JoinError::Stopped(_)) => return Err(error.into()),
            Err(error) => error,
        };

        match raft.status().lost_disks.first() {
            Some(lost) if !matches!(lost.step, HasWitness | SwitchedOff | Unsuitable) => {
                // Print each step of the replacement once.
                let step = discriminant(&lost.step);
                if shown != Some(step) {
                    shown = Some(step);
                    say(lost);
                }
            }
            // Other servers may fail, or change the members, during the waiting time.
            None if shown.is_some() => {}
            _ => return Err(error.into()),
        }
        runtime.timer(runtime.now() + Duration::from_secs(1)).await;
    }
}

/// Checks that the options match the state in the data directory.
fn check_options(raft: &Raft, options: &Options, me: Member) -> Result<(), String> {
    let status = raft.status();
    let data = options.data.display();
    let cluster = status.cluster;
    let is_other_member =
        |peer: &String| status.membership.member_at(peer).is_some_and(|member| member.id != me.id);
    // A server that was killed while it joined does not know the members of its cluster yet.
    let joining = status.membership.members().next().is_none();
    if !options.join.is_empty() && !joining && !options.join.iter().any(is_other_member) {
        return Err(format!("{data} belongs to cluster {cluster}, but no --join address does"));
    }

    if options.bootstrap && !has_formed_cluster(raft, options, me) {
        let text = "which this server did not form: omit --bootstrap";
        return Err(format!("{data} belongs to cluster {cluster}, {text}"));
    }
    Ok(())
}

/// Returns whether this server has formed its cluster, maybe with another address or name.
fn has_formed_cluster(raft: &Raft, options: &Options, me: Member) -> bool {
    let id = me.id;
    let membership = raft.status().membership;
    let file = options.data.join(FOUNDER);
    if std::fs::read_to_string(&file).is_ok_and(|founder| founder == id.to_string()) {
        return true;
    }

    // The membership has the old address and name until the server finds the leader.
    let old = membership.member(id).map(|old| Member::voter(id, &old.address).with_name(&old.name));
    let is_only_member = old.is_some() && membership.members().count() == 1;
    let has_bootstrapped = |member| raft.matches_bootstrap(vec![member], "");
    let is_founder = is_only_member || has_bootstrapped(me) || old.is_some_and(has_bootstrapped);
    if is_founder {
        // If this fails, the next start with the same address and name writes the file.
        let _ = std::fs::write(file, id.to_string());
    }
    is_founder
}

/// Prints the leader and the number of members whenever they change. Returns when the leader has
/// removed this server. Returns an error when the node has stopped, and with `--join` also if the
/// server detects after its start that an operator has removed it.
async fn report(raft: &Raft, options: &Options) -> Result<(), Failure> {
    let mut watch = raft.watch();
    let mut last = String::new();
    let mut has_seen_leader = false;
    loop {
        let status = raft.status();
        if let Some(reason) = status.stop_reason {
            return Err(format!("the node has stopped: {}", Chain(&reason)).into());
        }

        has_seen_leader |= status.leader.is_some();
        match status.removed {
            // With `--bootstrap`, a restart without data would form a second cluster.
            Some(removed) if removed.by_autopilot && !options.bootstrap => {
                say(removed);
                return Ok(());
            }
            Some(removed) if !options.join.is_empty() && !has_seen_leader => {
                return Err(removed.into());
            }
            _ => {}
        }

        let line = describe(&status);
        if line != last {
            say(&line);
            last = line;
        }
        watch.changed().await;
    }
}

fn describe(status: &Status) -> String {
    let leader = status.leader.map_or_else(|| "none".to_owned(), |id| id.to_string());
    let voters = status.membership.voters().count();
    let members = status.membership.members().count();
    match (status.removed, &status.join_error) {
        (Some(removed), _) => removed.to_string(),
        (None, Some(error)) if members == 0 => format!("not in a cluster: {}", Chain(error)),
        (None, _) => {
            let term = status.term;
            format!("term {term}, leader: {leader}, members: {members}, voters: {voters}")
        }
    }
}

/// Prints which servers fail or return, and the status of the witness, until the node stops.
async fn report_failures(mut events: Events) {
    use EventKind::{LostDisk, MajorityLost, MemberResponds, MemberSilent, OldDataDeleted};
    while let Some(event) = events.next().await {
        if matches!(event.kind, MajorityLost { .. } | MemberResponds { .. } | MemberSilent { .. })
            || matches!(event.kind, LostDisk(_) | OldDataDeleted | EventKind::Witness { .. })
        {
            say(event);
        }
    }
}

/// The time after which a server with old data also tries the addresses of `--join`.
const SEARCH_TIME: Duration = Duration::from_secs(30);
/// The time for which open requests may delay the end of the server.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The file in the data directory with the id of the server, if it has formed the cluster. Later
/// starts cannot tell it from the membership, because the address and the name may change.
const FOUNDER: &str = "founder";
