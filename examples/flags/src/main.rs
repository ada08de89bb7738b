//! A service for feature flags on tokio and axum that is ready to deploy.
//!
//! ```text
//! cargo run --package flags -- --single-server --data target/flags
//! curl -X PUT -H 'Content-Type: application/json' -d true 127.0.0.1:8080/flags/dark-mode
//! curl 127.0.0.1:8080/flags/dark-mode
//! ```
//!
//! The directory `deploy` has the files for Docker, systemd and Kubernetes, and
//! `docs/guide/deployment.md` explains them.

mod connections;
mod routes;
mod settings;
mod state;

use std::io::{self, IsTerminal as _, stderr};
use std::time::Duration;

use axum::Router;
use kontiki::recovery::{RecoveryError, join_again};
use kontiki::{BoxError, Error, JoinPolicy, Node, Status, runtime::Tokio, tls::Tls};
use kontiki::{http::HttpWitness, storage::StorageError, witness::SharedFolder};
use kontiki_transport_tcp::Tcp;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::{net::TcpListener, sync::oneshot, time};

use self::settings::Settings;
use self::state::Flags;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let settings = Settings::load().map_err(BoxError::from)?;
    let log = tracing_subscriber::fmt().with_max_level(settings.log);
    log.with_writer(stderr).with_ansi(stderr().is_terminal()).init();
    // The first process of a container ignores SIGTERM unless it has a handler. So install the
    // handler before the start, and let each long step wait for the signal, too.
    let mut signal = kontiki::shutdown_signal()?;
    // A node publishes its metrics only if the exporter exists when it starts.
    let metrics = collect_metrics()?;

    while run(&settings, &mut signal, metrics.clone()).await? {
        // Keeps the old data until this server votes again.
        while let Err(error) = join_again(&settings.data).await {
            // A snapshot that takes longer than the shutdown still uses the stores.
            let RecoveryError::Storage(StorageError::Busy { .. }) = error else {
                return Err(error.into());
            };
            tokio::select! {
                () = time::sleep(Duration::from_secs(1)) => {}
                () = &mut signal => return Ok(()),
            }
        }
    }
    Ok(())
}

/// Runs the node until it fails or a signal arrives. Returns `true` if it has found instead that
/// the leader has removed it, for example because its disk was mounted too late.
async fn run(
    settings: &Settings,
    signal: &mut kontiki::ShutdownSignal,
    metrics: PrometheusHandle,
) -> Result<bool, Error> {
    // Loading a large state takes time, and a signal must not wait for it.
    let node = tokio::select! {
        node = start_node(settings) => node?,
        () = &mut *signal => return Ok(false),
    };
    let token = settings.operator_token.as_deref();
    let app = routes::router(&node, token, settings.is_public, metrics);

    let is_replaced = |status: &Status| status.removed.is_some_and(|removed| removed.by_autopilot);
    let mut joins_again = false;
    let stop = async {
        tokio::select! {
            () = signal => {}
            _ = node.stopped() => {}
            Ok(_) = node.raft().wait_until(Duration::MAX, is_replaced) => joins_again = true,
        }
    };
    let served = serve(app, settings, stop).await;

    // Transfers the leadership. If the node has failed, returns the reason, so that the exit status
    // is not 0.
    node.shutdown().await?;
    served.map(|()| joins_again)
}

/// Loads the state, and returns when the node responds to other servers. It does not wait for a
/// leader, because `/live` must respond before the cluster has formed.
async fn start_node(settings: &Settings) -> Result<Node<Flags>, Error> {
    let mut transport = Tcp::listen(&settings.listen);
    if let Some(address) = &settings.advertise {
        transport = transport.advertise(address);
    }
    if let Some(secret) = &settings.secret {
        transport = transport.secret(secret);
    }
    if let Some(directory) = &settings.tls {
        transport = transport.tls(Tls::new("flags", directory));
    }
    if settings.trust_network {
        transport = transport.trust_network();
    }

    let mut builder = Node::builder(Tokio::current(), Flags::default())
        .data_dir(&settings.data)
        .transport(transport)
        .cluster(&settings.cluster)
        .exactly_once();
    if settings.require_mount {
        builder = builder.require_mount();
    }
    if let Some(path) = &settings.require_marker_file {
        builder = builder.require_marker_file(path);
    }
    if let Some(name) = &settings.name {
        builder = builder.name(name);
    }
    if settings.single_server {
        builder = builder.single_server();
    }
    if let Some(secret) = &settings.join_secret {
        let policy = JoinPolicy::new().with_secret(secret);
        builder = builder.configure(|config| config.join_policy = policy);
    }

    // A witness is either behind a URL, or in a shared directory.
    match &settings.witness {
        Some(url) if url.contains("://") => {
            let mut store = HttpWitness::new(Tokio::current(), url)?;
            if let Some(token) = &settings.witness_token {
                store = store.with_token(token);
            }
            builder = builder.witness(store);
        }
        Some(directory) => builder = builder.witness(SharedFolder::new(directory)),
        None => {}
    }

    Ok(builder.start().await?)
}

/// Serves HTTP until `stop` returns, and then waits a limited time for the open requests.
async fn serve(app: Router, settings: &Settings, stop: impl Future) -> Result<(), Error> {
    let listener = listen(&settings.http).await;
    let listener = listener.map_err(|e| format!("cannot serve HTTP on {}: {e}", settings.http))?;
    let max_connections = max_connections();
    tracing::info!(address = %listener.local_addr()?, max_connections, "serving HTTP");

    let (close, closed) = oneshot::channel::<()>();
    let server = tokio::spawn(connections::serve(listener, app, max_connections, closed));

    stop.await;
    tracing::info!("shutting down");
    drop(close);
    if time::timeout(settings.drain, server).await.is_err() {
        tracing::warn!("requests are still open after {:?}, and are dropped", settings.drain);
    }
    Ok(())
}

/// Like `TcpListener::bind`, whose queue of 128 connections would drop probes in a burst.
async fn listen(address: &str) -> io::Result<TcpListener> {
    let listener = TcpListener::bind(address).await?;
    #[cfg(unix)]
    rustix::net::listen(&listener, BACKLOG)?;
    Ok(listener)
}

/// Returns how many file descriptors HTTP may use. If clients took all of them, the servers could
/// not connect to each other to elect a leader.
fn max_connections() -> usize {
    #[cfg(unix)]
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(unix))]
    let limit = None::<u64>;

    let limit = limit.map_or(MAX_DESCRIPTORS, |limit| MAX_DESCRIPTORS.min(limit as usize));
    limit - NODE_DESCRIPTORS.min(limit / 2)
}

fn collect_metrics() -> Result<PrometheusHandle, BoxError> {
    let metrics = PrometheusBuilder::new().install_recorder()?;
    let exporter = metrics.clone();
    // Without this task, the exporter keeps every duration until `/metrics` is requested.
    tokio::spawn(async move {
        loop {
            time::sleep(Duration::from_secs(10)).await;
            exporter.run_upkeep();
        }
    });
    Ok(metrics)
}

#[cfg(unix)]
const BACKLOG: i32 = 1024;
/// Connections also need memory, so a higher limit of the process is not used.
const MAX_DESCRIPTORS: usize = 65_536;
/// For the files of the node, its connections to other servers, and the runtime.
const NODE_DESCRIPTORS: usize = 448;
