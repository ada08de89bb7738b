//! A server with kontiki, which responds to the paths that the clients also use with etcd.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{join_all, try_join_all};
use http::{Request, Response, StatusCode};
use kontiki::host::{Host, Kind, ReplicaState};
use kontiki::http::{Body, Handler, Server, ServerConfig};
use kontiki::runtime::Tokio;
use kontiki::{BoxError, GroupId, Node, Raft};
use serde_json::json;

use super::SITUATIONS;
use crate::key_values::{KeyValues, Set};
use crate::threads;

#[derive(Clone)]
enum Service {
    Host(Host, u64),
    Node(Node<KeyValues>),
}

/// Runs a server until SIGTERM, or until the standard input ends.
pub(crate) fn run(words: &[String]) {
    std::thread::spawn(|| {
        std::io::stdin().lines().for_each(drop);
        std::process::exit(0);
    });
    threads::runtime().block_on(serve(words)).expect("the directory and the ports are free");
}

async fn serve(words: &[String]) -> Result<(), BoxError> {
    let [situation, name, directory, clients, listen, advertised, peers @ ..] = words else {
        return Err("expected a situation, a name, a directory and addresses".into());
    };
    let situation = SITUATIONS.iter().find(|it| it.name == situation).ok_or("unknown situation")?;
    let (runtime, directory) = (Arc::new(Tokio::current()), Path::new(directory));
    let (mut transport, _peers) = situation.link.open_at(&runtime, listen, directory).await;
    transport.address.clone_from(advertised);
    let data = directory.join("data");
    let service = if situation.groups == 0 {
        let node = Node::builder(Tokio::current(), KeyValues::default()).data_dir(data).name(name);
        Service::Node(node.transport(transport).cluster(peers).exactly_once().start().await?)
    } else {
        let kind = Kind::new(KIND, |_| KeyValues::default()).configure(|it| it.exactly_once = true);
        let host = Host::builder(Tokio::current()).data_dir(data).kind(kind);
        Service::Host(host.transport(transport).cluster(peers).start().await?, situation.groups)
    };
    let (handler, config) = (Arc::new(service.clone()), ServerConfig::default());
    let _clients = Server::bind(runtime.clone(), runtime, clients, handler, config).await?;
    Ok(service.raft().clone().run_until(kontiki::shutdown_signal()?).await?)
}

#[async_trait]
impl Handler for Service {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let path = request.uri().path().to_owned();
        let (status, text) = match self.execute(&path).await {
            Ok(text) => (StatusCode::OK, text),
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
        };
        let mut response = Response::new(Body::from(text));
        *response.status_mut() = status;
        response
    }
}

impl Service {
    async fn execute(&self, path: &str) -> Result<String, BoxError> {
        let command = &Set::from_bytes(b"k\0v")?;
        match (path, self) {
            (STATUS, _) => {
                let (id, leader) = (self.raft().id(), self.raft().status().leader);
                let leader = leader.map(|leader| leader.to_string());
                return Ok(json!({ "header": { "member_id": id.to_string() }, "leader": leader })
                    .to_string());
            }
            (RANGE, Self::Node(node)) => node.read(|_| ()).await?,
            (PUT, Self::Node(node)) => node.propose(command).await?,
            // One write goes to all groups, so it succeeds only if each of them has a leader.
            (PUT, Self::Host(host, groups)) => {
                let nodes = (1..=*groups).map(|id| host.node::<KeyValues>(GroupId(id)));
                let nodes = nodes.collect::<Result<Vec<_>, _>>()?;
                try_join_all(nodes.iter().map(|node| node.propose(command))).await?;
            }
            (CREATE, Self::Host(host, groups)) => {
                host.ready(Duration::from_secs(10)).await?;
                // The first write shows whether they exist.
                join_all((1..=*groups).map(|id| host.create(GroupId(id), KIND))).await;
            }
            (ASLEEP, Self::Host(host, _))
                if host.groups().iter().all(|group| group.replica == ReplicaState::Sleeping) => {}
            _ => return Err(format!("{path} is not available").into()),
        }
        Ok(String::new())
    }

    fn raft(&self) -> &Raft {
        match self {
            Self::Host(host, _) => host.raft(),
            Self::Node(node) => node.raft(),
        }
    }
}

/// The command-line argument that starts [`run`].
pub(crate) const ARGUMENT: &str = "outage-server";
pub(super) const PUT: &str = "/v3/kv/put";
pub(super) const RANGE: &str = "/v3/kv/range";
pub(super) const STATUS: &str = "/v3/maintenance/status";
pub(super) const CREATE: &str = "/groups/create";
pub(super) const ASLEEP: &str = "/groups/asleep";
const KIND: &str = "map";
