//! A service on tide, which is unmaintained. `src/bridge.rs` converts the requests and responses.
//!
//! ```sh
//! cargo run --bin tide
//! curl -X POST 127.0.0.1:8080/sum/5
//! curl 127.0.0.1:8080/sum
//! curl 127.0.0.1:8080/ready
//! ```
//!
//! The console is at `http://127.0.0.1:8080/ui/raft`.

use std::sync::Arc;

use async_std::net::TcpListener;
use kontiki::Node;
use kontiki::operator::OperatorApi;
use kontiki::runtime::AsyncStd;
use kontiki_frameworks::{Sum, bridge};
use tide::http::Response;
use tide::{Status as _, StatusCode};

type Request = tide::Request<Node<Sum>>;

#[async_std::main]
async fn main() -> Result<(), kontiki::Error> {
    let (node, api) = kontiki_frameworks::start(AsyncStd::new()).await?;
    let signal = kontiki::shutdown_signal()?;

    let listener = TcpListener::bind("127.0.0.1:8080").await?;
    async_std::task::spawn(app(node.clone(), api).listen(listener));

    Ok(node.run_until(signal).await?)
}

fn app(node: Node<Sum>, api: Arc<OperatorApi>) -> tide::Server<Node<Sum>> {
    let mut app = tide::with_state(node);
    app.at("/sum").get(show);
    app.at("/sum/:number").post(add);

    // The operator API gets all other requests: /live, /ready, /ui/raft and /v1/…
    app.at("/*").all(move |request: Request| {
        let api = Arc::clone(&api);
        async move { bridge::serve(&*api, request.into()).await }
    });
    app
}

async fn show(request: Request) -> tide::Result<Response> {
    match request.state().read(|sum| sum.0).await {
        Ok(sum) => Ok(sum.to_string().into()),
        Err(error) => bridge::error_response(error),
    }
}

async fn add(request: Request) -> tide::Result<Response> {
    let number = request.param("number")?.parse::<u64>().status(StatusCode::BadRequest)?;
    match request.state().propose(&number).await {
        Ok(sum) => Ok(sum.to_string().into()),
        Err(error) => bridge::error_response(error),
    }
}

#[cfg(test)]
mod tests {
    use kontiki::http::OUTCOME_HEADER;
    use tide::http::Method::{self, Get, Post, Put};

    use super::*;

    type App = tide::Server<Node<Sum>>;

    async fn start() -> App {
        let (node, api) = kontiki_frameworks::start(AsyncStd::new()).await.unwrap();
        app(node, api)
    }

    fn request(method: Method, path: &str) -> tide::http::Request {
        tide::http::Request::new(method, format!("http://localhost{path}").as_str())
    }

    async fn send(app: &App, method: Method, path: &str) -> Response {
        app.respond(request(method, path)).await.unwrap()
    }

    /// Returns the body of a successful response.
    async fn text(app: &App, method: Method, path: &str) -> String {
        let mut response = send(app, method, path).await;
        assert_eq!(response.status(), 200, "{method} {path}");
        response.body_string().await.unwrap()
    }

    #[async_std::test]
    async fn routes_probes_and_operator_api_share_the_server() {
        let app = start().await;

        assert_eq!(text(&app, Post, "/sum/5").await, "5");
        assert_eq!(text(&app, Get, "/sum").await, "5");
        assert_eq!(send(&app, Post, "/sum/five").await.status(), 400);
        assert_eq!(text(&app, Post, &format!("/sum/{}", u64::MAX)).await, u64::MAX.to_string());

        assert_eq!(text(&app, Get, "/live").await, "live\n");
        assert_eq!(text(&app, Get, "/ready").await, "ready\n");
        assert!(text(&app, Get, "/v1/status/leader").await.starts_with("\"127.0.0.1:"));
        assert!(text(&app, Get, "/ui/raft").await.starts_with("<!doctype html>"));
        assert_eq!(send(&app, Get, "/unknown").await.status(), 404);
    }

    #[async_std::test]
    async fn backup_is_streamed_and_restored() {
        let app = start().await;
        assert_eq!(text(&app, Post, "/sum/5").await, "5");
        let mut response = send(&app, Get, "/v1/operator/snapshot").await;
        assert_eq!(response.len(), None, "a stream has no known length");
        let backup = response.body_bytes().await.unwrap();
        assert_eq!(text(&app, Post, "/sum/1").await, "6");

        let mut restore = request(Put, "/v1/operator/snapshot");
        restore.set_body(backup);
        let response: Response = app.respond(restore).await.unwrap();

        assert_eq!(response.status(), 200);
        assert_eq!(text(&app, Get, "/sum").await, "5");
    }

    #[async_std::test]
    async fn stopped_node_responds_with_503_and_the_outcome() {
        let app = start().await;
        app.state().clone().shutdown().await.unwrap();

        let response = send(&app, Post, "/sum/5").await;
        assert_eq!(response.status(), 503);
        assert_eq!(response[OUTCOME_HEADER], "not-applied");
        for path in ["/sum", "/live", "/ready"] {
            assert_eq!(send(&app, Get, path).await.status(), 503, "{path}");
        }
    }
}
