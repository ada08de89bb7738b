//! A key-value server with many groups, each with a part of the keys. It has the HTTP API and the
//! options of the example `kv`, so that the same clients and the same faults test both.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures::future::try_join_all;
use http::{Request, Response, StatusCode};
use kontiki::host::{GroupError, Host, Kind};
use kontiki::http::{Body, Handler, Server as HttpServer, ServerConfig};
use kontiki::operator::{AllowAll, ApiConfig, OperatorApi};
use kontiki::runtime::Smol;
use kontiki::storage::FileStoreConfig;
use kontiki::{Config, Error, GroupId};
use kontiki_examples::service::{MAX_COMMAND_BYTES, Service};
use kontiki_examples::store::Store;
use kontiki_transport_tcp::Tcp;
use serde_json::json;

use crate::kv::Client;
use crate::server::Server;

/// Creates the groups of a cluster.
pub(crate) fn create_groups(server: &Server) -> Result<(), String> {
    match Client::new(Duration::from_secs(100)).get_path(&server.http, CREATE)? {
        (200, ..) => Ok(()),
        (status, body, _) => Err(format!("creating the groups: {status} {body}")),
    }
}

/// Runs a server until it fails.
pub(crate) fn run(words: &[&str]) -> Result<(), String> {
    smol::block_on(serve(words)).map_err(|error| error.to_string())
}

async fn serve(words: &[&str]) -> Result<(), Error> {
    let find = |name: &str| words.iter().position(|word| *word == name);
    let value = |name: &str| find(name).and_then(|at| words.get(at + 1).copied());
    let required = |name: &str| value(name).ok_or_else(|| format!("{name} is required"));
    let builder = Host::builder(Smol::new())
        .data_dir(required("--data")?)
        .transport(Tcp::listen(required("--peer")?).trust_network())
        .name(required("--name")?)
        .kind(Kind::new(KIND, |_| Store::new()).replicas(MAX_SERVERS))
        .store_config(FileStoreConfig { segment_bytes: 64 << 10 })
        .configure(set_scale);
    let builder = match value("--join") {
        Some(peer) => builder.cluster([peer]),
        None if find("--bootstrap").is_some() => builder.single_server(),
        None => builder,
    };
    let host = builder.start().await?;
    let raft = host.raft().clone();
    let operator = OperatorApi::new(raft.clone(), Arc::new(AllowAll::new()), ApiConfig::default());
    let groups = required("--groups")?.parse().map_err(|_| "--groups requires a number")?;
    let front =
        Front { host, operator: Arc::new(operator), groups, is_open: AtomicBool::new(false) };
    let (front, runtime) = (Arc::new(front), Arc::new(Smol::new()));
    let (address, config) = (required("--http")?, ServerConfig::default());
    let server = HttpServer::bind(runtime.clone(), runtime, address, front.clone(), config).await?;
    while front.host.ready(Duration::from_secs(1)).await.is_err()
        && raft.status().stop_reason.is_none()
    {}
    front.is_open.store(true, Ordering::Release);
    let reason = raft.stopped().await;
    server.shutdown().await;
    Err(reason.into())
}

/// Sets small values, so that snapshots and elections are frequent.
fn set_scale(config: &mut Config) {
    config.max_command_bytes = MAX_COMMAND_BYTES;
    config.snapshot_after_entries = 20;
    config.trailing_entries = 10;
    config.min_snapshot_interval = Duration::ZERO;
    config.election_timeout = Duration::from_millis(500);
}

struct Front {
    host: Host,
    operator: Arc<OperatorApi>,
    /// The number of groups.
    groups: u64,
    /// Whether the groups are open.
    is_open: AtomicBool,
}

#[async_trait]
impl Handler for Front {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        if !self.is_open.load(Ordering::Acquire) {
            return unavailable("the server is starting");
        }
        let path = request.uri().path();
        if path == CREATE {
            return match self.create().await {
                Ok(()) => Response::new(Body::from("")),
                Err(error) => unavailable(&error.to_string()),
            };
        }
        let Some(key) = path.strip_prefix("/kv/") else {
            return self.operator.handle(request).await;
        };
        match self.host.node(group_of(key, self.groups)) {
            Ok(node) => {
                let operator = Arc::clone(&self.operator);
                let service: Service = Service { node, operator };
                service.handle(request).await
            }
            Err(error) => unavailable(&error.to_string()),
        }
    }
}

impl Front {
    async fn create(&self) -> Result<(), GroupError> {
        let create = async |group| match self.host.create(GroupId(group), KIND).await {
            Err(GroupError::Exists { .. }) => Ok(()),
            created => created,
        };
        try_join_all((1..=self.groups).map(create)).await.map(drop)
    }
}

/// Returns the group of a key, which never changes (FNV-1a).
pub(crate) fn group_of(key: &str, groups: u64) -> GroupId {
    let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    GroupId(1 + key.bytes().fold(0xcbf2_9ce4_8422_2325, add) % groups)
}

/// Returns the response to a request that had no effect.
fn unavailable(error: &str) -> Response<Body> {
    let body = json!({ "error": error, "outcome": "not_applied" });
    let mut response = Response::new(Body::from(body.to_string()));
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

/// The command-line argument that starts [`run`].
pub(crate) const ARGUMENT: &str = "host";
const KIND: &str = "store";
const CREATE: &str = "/create-groups";
/// Each server has a replica of each group, so that clients can use any of them.
const MAX_SERVERS: usize = 5;
