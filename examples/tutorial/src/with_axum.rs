mod state;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::{Json, Router, http::StatusCode, response, routing::get};
use clap::Parser;
use kontiki::http::{Tower, error_response};
use kontiki::operator::{ApiConfig, OperatorApi, TokenList};
use kontiki::{Node, ShutdownSignal, runtime::Tokio};
use kontiki_transport_tcp::ServerOptions;
use serde::{Deserialize, Serialize};

use crate::state::{Command, Leases};

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    server: ServerOptions,
    /// The address for clients.
    #[arg(long)]
    http: String,
}

#[derive(Deserialize, Serialize)]
struct LeaseJson {
    holder: String,
    seconds: u64,
}

#[tokio::main]
async fn main() -> Result<(), kontiki::Error> {
    tracing_subscriber::fmt::init();
    let options = Options::parse();
    let builder = Node::builder(Tokio::current(), Leases::default());
    let node = options.server.apply(builder).exactly_once().start().await?;
    let signal = kontiki::shutdown_signal()?;

    let tokens = Arc::new(TokenList::new(std::env::var("OPERATOR_TOKEN").ok()));
    let operator = OperatorApi::new(node.raft().clone(), tokens, ApiConfig::default());
    let app = Router::new()
        .route("/leases/{name}", get(show).put(acquire).delete(release))
        .fallback_service(Tower::new(Arc::new(operator)))
        .with_state(node.clone());

    let listener = tokio::net::TcpListener::bind(&options.http).await?;
    println!("process {} serves http://{}", std::process::id(), options.http);

    // axum completes its pending requests first, and then the node shuts down.
    let stop = shutdown_requested(node.clone(), signal);
    axum::serve(listener, app).with_graceful_shutdown(stop).await?;
    Ok(node.run_until(async {}).await?)
}

async fn show(
    State(node): State<Node<Leases>>,
    Path(name): Path<String>,
) -> response::Result<Json<LeaseJson>> {
    let lease = node.read(|leases| leases.get(&name)).await.map_err(error_response)?;
    let lease = lease.ok_or((StatusCode::NOT_FOUND, "not found"))?;
    let seconds = lease.expires.saturating_duration_since(node.log_time()).as_secs();
    Ok(Json(LeaseJson { holder: lease.holder, seconds }))
}

async fn acquire(
    State(node): State<Node<Leases>>,
    Path(name): Path<String>,
    Json(LeaseJson { holder, seconds }): Json<LeaseJson>,
) -> response::Result<Json<&'static str>> {
    propose(&node, Command::Acquire { name, holder, seconds }).await
}

async fn release(
    State(node): State<Node<Leases>>,
    Path(name): Path<String>,
    Json(holder): Json<String>,
) -> response::Result<Json<&'static str>> {
    propose(&node, Command::Release { name, holder }).await
}

async fn propose(node: &Node<Leases>, command: Command) -> response::Result<Json<&'static str>> {
    let response = node.propose(&command).await.map_err(error_response)?;
    response.map_err(|reason| (StatusCode::CONFLICT, reason))?;
    Ok(Json("ok"))
}

/// Returns on Ctrl-C, on SIGTERM, and when the node has stopped because of a failure.
async fn shutdown_requested(node: Node<Leases>, signal: ShutdownSignal) {
    tokio::select! {
        () = signal => {}
        _ = node.stopped() => {}
    }
}
