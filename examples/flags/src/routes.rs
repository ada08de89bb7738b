//! The HTTP interface. Every server accepts every request.

use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, header::AUTHORIZATION};
use axum::middleware::{self, Next};
use axum::{Json, Router, routing::put};
use kontiki::Node;
use kontiki::http::{Tower, error_response};
use kontiki::operator::{ApiConfig, Authorizer as _, OperatorApi, Permission, TokenList};
use metrics_exporter_prometheus::PrometheusHandle;

use crate::connections::reject_on_reserve;
use crate::state::{Command, Flags};

/// If other machines can reach the server (`is_public`), writes also need the operator token.
pub(crate) fn router(
    node: &Node<Flags>,
    token: Option<&str>,
    is_public: bool,
    metrics: PrometheusHandle,
) -> Router {
    if token.is_none() {
        tracing::warn!("no operator token is set, so operators cannot manage this server");
    }
    let tokens = Arc::new(TokenList::new(token));
    let operator = OperatorApi::new(node.raft().clone(), tokens.clone(), ApiConfig::default())
        .with_prometheus(move || metrics.render());

    let mut writes = put(write);
    if is_public {
        writes = writes.route_layer(middleware::from_fn_with_state(tokens, require_token));
    }

    Router::new()
        .route("/flags/{name}", writes.get(read))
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

async fn require_token(
    State(tokens): State<Arc<TokenList>>,
    request: Request,
    next: Next,
) -> axum::response::Result<axum::response::Response> {
    let header = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = header.and_then(|header| header.strip_prefix("Bearer "));
    if !tokens.allows(token, Permission::Management) {
        return Err((StatusCode::FORBIDDEN, "send `Authorization: Bearer TOKEN`").into());
    }
    Ok(next.run(request).await)
}

#[cfg(test)]
mod tests {
    use kontiki::runtime::Tokio;
    use kontiki_transport_tcp::Tcp;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tower_service::Service as _;

    use super::*;

    #[tokio::test]
    async fn writes_to_a_public_server_need_the_token() {
        let builder = Node::builder(Tokio::current(), Flags::default()).in_memory().single_server();
        let node = builder.transport(Tcp::listen("127.0.0.1:0")).start().await.unwrap();
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let mut router = router(&node, Some("secret"), true, metrics);

        for (method, token, status) in
            [("PUT", "wrong", 403), ("GET", "", 404), ("PUT", "secret", 200), ("GET", "", 200)]
        {
            let request = Request::builder()
                .method(method)
                .uri("/flags/a")
                .header(AUTHORIZATION, format!("Bearer {token}"))
                .header("content-type", "application/json");
            let response = router.call(request.body("true".to_owned()).unwrap()).await.unwrap();
            assert_eq!(response.status(), status, "{method} {token}");
        }
    }
}
