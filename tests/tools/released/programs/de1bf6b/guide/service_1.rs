use std::{collections::BTreeMap, env, sync::Arc};

use axum::extract::{Path, State};
use axum::{Json, Router, http::StatusCode, routing::get};
use kontiki::operator::{ApiConfig, OperatorApi, TokenList};
use kontiki::{LogId, Node, http::Tower, runtime::Tokio};
use kontiki_transport_tcp::Tcp;
use tokio::signal::unix::{SignalKind, signal};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Flags(BTreeMap<String, bool>);

#[derive(serde::Serialize, serde::Deserialize)]
enum Command {
    Set { name: String, value: bool },
}

impl kontiki::State for Flags {
    type Command = Command;
    type Response = Option<bool>; // the previous value

    fn apply(&mut self, _at: LogId, command: Command) -> Option<bool> {
        match command {
            Command::Set { name, value } => self.0.insert(name, value),
        }
    }
}

type Server = State<Node<Flags>>;
type Failure = (StatusCode, String);

fn failure(error: impl Into<kontiki::Error>) -> Failure {
    let error = error.into();
    (error.http_status(), error.to_string())
}

async fn read(State(node): Server, Path(name): Path<String>) -> Result<Json<bool>, Failure> {
    let value = node.read(|flags| flags.0.get(&name).copied()).await.map_err(failure)?;
    value.map(Json).ok_or((StatusCode::NOT_FOUND, "unknown flag".to_owned()))
}

async fn write(
    State(node): Server,
    Path(name): Path<String>,
    Json(value): Json<bool>,
) -> Result<Json<Option<bool>>, Failure> {
    node.propose(&Command::Set { name, value }).await.map(Json).map_err(failure)
}

/// Returns on Ctrl-C, on SIGTERM, and when the node has stopped because of a failure.
async fn shutdown_requested(node: Node<Flags>) {
    let mut terminate = signal(SignalKind::terminate()).expect("tokio handles signals");
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
        _ = node.stopped() => {}
    }
}

#[tokio::main]
async fn main() -> Result<(), kontiki::Error> {
    tracing_subscriber::fmt::init();
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [data, http, peer, ..] = &arguments[..] else { panic!("usage: DATA HTTP PEER PEERS...") };
    let node = Node::builder(Tokio::current(), Flags::default())
        .data_dir(data)
        .transport(Tcp::listen(peer))
        .cluster(&arguments[2..])
        .exactly_once()
        .start()
        .await?;
    let tokens = TokenList::new(env::var("OPERATOR_TOKEN").ok());
    let operator = OperatorApi::new(node.raft().clone(), Arc::new(tokens), ApiConfig::default());
    let app = Router::new()
        .route("/flags/{name}", get(read).put(write))
        .fallback_service(Tower::new(Arc::new(operator))) // /live, /ready, /ui/raft and /v1/…
        .with_state(node.clone());
    let listener = tokio::net::TcpListener::bind(http).await?;
    axum::serve(listener, app).with_graceful_shutdown(shutdown_requested(node.clone())).await?;
    Ok(node.shutdown().await?)
}
