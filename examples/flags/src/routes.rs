//! The HTTP interface. Every server accepts every request.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::{Json, Router, http::StatusCode, middleware, routing::get};
use kontiki::Node;
use kontiki::http::{Tower, error_response};
use kontiki::operator::{ApiConfig, OperatorApi, TokenList};
use metrics_exporter_prometheus::PrometheusHandle;

use crate::connections::reject_on_reserve;
use crate::state::{Command, Flags};

pub(crate) fn router(node: &Node<Flags>, token: Option<&str>, metrics: PrometheusHandle) -> Router {
    if token.is_none() {
        tracing::warn!("no operator token is set, so operators cannot manage this server");
    }
    let tokens = Arc::new(TokenList::new(token));
    let operator = OperatorApi::new(node.raft().clone(), tokens, ApiConfig::default())
        .with_exact_paths()
        .with_prometheus(move || metrics.render());
    Router::new()
        .route("/flags/{name}", get(read).put(write))
        // Applies only to the routes above it.
        .route_layer(middleware::from_fn(reject_on_reserve))
        // `/live`, `/ready`, `/metrics`, the console at `/ui/raft`, and the operator API at `/v1`.
        .fallback_service(Tower::new(Arc::new(operator)))
        .with_state(node.clone())
}

type Server = State<Node<Flags>>;
type Response<T> = Result<Json<T>, axum::response::ErrorResponse>;

async fn read(State(node): Server, Path(name): Path<String>) -> Response<bool> {
    match node.read(|flags| flags.value(&name)).await {
        Ok(Some(value)) => Ok(Json(value)),
        Ok(None) => Err((StatusCode::NOT_FOUND, "unknown flag").into()),
        Err(error) => Err(error_response(error).into()),
    }
}

/// Sets a flag, and returns its previous value.
async fn write(
    State(node): Server,
    Path(name): Path<String>,
    Json(value): Json<bool>,
) -> Response<Option<bool>> {
    let previous = node.propose(&Command::Set { name, value }).await;
    Ok(Json(previous.map_err(error_response)?))
}
