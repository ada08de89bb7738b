mod state;

use std::{env, sync::Arc};

use axum::extract::{Path, State};
use axum::{Json, Router, http::StatusCode, response, routing::get};
use kontiki::http::{Tower, error_response};
use kontiki::operator::{ApiConfig, OperatorApi, TokenList};
use kontiki::{Node, ShutdownSignal, runtime::Tokio};
use kontiki_transport_tcp::Tcp;

use crate::state::{Command, Leases};

#[tokio::main]
async fn main() -> Result<(), kontiki::Error> {
    tracing_subscriber::fmt::init();
    let args: Vec<String> = env::args().skip(1).collect();
    let [data_dir, http_address, raft_address, ..] = &args[..] else {
        return Err("usage: leases DATA_DIR HTTP_ADDRESS RAFT_ADDRESS...".into());
    };

    let node = Node::builder(Tokio::current(), Leases::default())
        .data_dir(data_dir)
        .transport(Tcp::listen(raft_address))
        .cluster(&args[2..])
        .exactly_once()
        .start()
        .await?;
    let signal = kontiki::shutdown_signal()?;

    let tokens = Arc::new(TokenList::new(env::var("OPERATOR_TOKEN").ok()));
    let operator = OperatorApi::new(node.raft().clone(), tokens, ApiConfig::default());
    let app = Router::new()
        .route("/leases/{name}", get(show).put(acquire))
        .fallback_service(Tower::new(Arc::new(operator)))
        .with_state(node.clone());

    // axum completes its pending requests first, and then the node shuts down.
    let listener = tokio::net::TcpListener::bind(http_address).await?;
    let stop = shutdown_requested(node.clone(), signal);
    axum::serve(listener, app).with_graceful_shutdown(stop).await?;
    Ok(node.run_until(async {}).await?)
}

async fn show(
    State(node): State<Node<Leases>>,
    Path(name): Path<String>,
) -> response::Result<Json<(String, u64)>> {
    let lease = node.read(|leases| leases.get(&name)).await.map_err(error_response)?;
    let lease = lease.ok_or((StatusCode::NOT_FOUND, "not found"))?;
    let time_left = lease.expires.saturating_duration_since(node.log_time());
    Ok(Json((lease.holder, time_left.as_secs())))
}

async fn acquire(
    State(node): State<Node<Leases>>,
    Path(name): Path<String>,
    Json((holder, seconds)): Json<(String, u64)>,
) -> response::Result<Json<&'static str>> {
    let command = Command::Acquire { name, holder, seconds };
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
