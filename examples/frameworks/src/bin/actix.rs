//! A service on actix-web, which has its own types for requests and responses.
//!
//! ```sh
//! cargo run --bin actix
//! curl -X POST 127.0.0.1:8080/sum/5
//! curl 127.0.0.1:8080/sum
//! curl 127.0.0.1:8080/ready
//! ```
//!
//! The console is at `http://127.0.0.1:8080/ui/raft`.

use std::sync::Arc;

use actix_web::error::ErrorBadRequest;
use actix_web::http::StatusCode;
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, web};
use futures::io::AsyncReadExt as _;
use futures::{SinkExt as _, StreamExt as _, TryStreamExt as _};
use kontiki::Node;
use kontiki::http::{Body, ClientAddress, Handler as _};
use kontiki::operator::OperatorApi;
use kontiki::runtime::{ByteReader, Tokio};
use kontiki_frameworks::Sum;

#[actix_web::main]
async fn main() -> Result<(), kontiki::Error> {
    let (node, api) = kontiki_frameworks::start(Tokio::current()).await?;

    // actix-web handles Ctrl-C and SIGTERM itself.
    let routes = routes(node.clone(), api);
    let app = move || App::new().configure(routes.clone());
    HttpServer::new(app).bind("127.0.0.1:8080")?.run().await?;

    Ok(node.shutdown().await?)
}

fn routes(node: Node<Sum>, api: Arc<OperatorApi>) -> impl FnOnce(&mut web::ServiceConfig) + Clone {
    move |config| {
        config.app_data(web::Data::new(node)).app_data(web::Data::from(api));
        config.route("/sum", web::get().to(show));
        config.route("/sum/{number}", web::post().to(add));

        // The operator API gets all other requests: /live, /ready, /ui/raft and /v1/…
        config.default_service(web::to(operate));
    }
}

async fn show(node: web::Data<Node<Sum>>) -> HttpResponse {
    match node.read(|sum| sum.0).await {
        Ok(sum) => HttpResponse::Ok().json(sum),
        Err(error) => error_response(error),
    }
}

async fn add(node: web::Data<Node<Sum>>, number: web::Path<u64>) -> HttpResponse {
    match node.propose(&number).await {
        Ok(sum) => HttpResponse::Ok().json(sum),
        Err(error) => error_response(error),
    }
}

async fn operate(
    api: web::Data<OperatorApi>,
    request: HttpRequest,
    body: web::Payload,
) -> actix_web::Result<HttpResponse> {
    let request = convert_request(&request, body).map_err(ErrorBadRequest)?;
    Ok(convert_response(api.handle(request).await))
}

/// Returns the response for an error of kontiki. It keeps the status, such as 503 from a stopped
/// node, and the header `kontiki-outcome`, which tells the client whether a retry is safe.
fn error_response(error: impl Into<kontiki::Error>) -> HttpResponse {
    convert_response(kontiki::http::error_response(error).map(Body::from))
}

fn convert_request(request: &HttpRequest, body: web::Payload) -> http::Result<http::Request<Body>> {
    let mut head =
        http::Request::builder().method(request.method().as_str()).uri(request.uri().to_string());
    for (name, value) in request.headers() {
        head = head.header(name.as_str(), value.as_bytes());
    }

    // Handlers name this address when they log a rejected request.
    if let Some(address) = request.peer_addr() {
        head = head.extension(ClientAddress(address.to_string()));
    }

    head.body(Body::Stream(reader(body)))
}

fn convert_response(response: http::Response<Body>) -> HttpResponse {
    let (head, body) = response.into_parts();

    let status = StatusCode::from_u16(head.status.as_u16()).expect("both crates have the same");
    let mut response = HttpResponse::build(status);
    for (name, value) in &head.headers {
        response.append_header((name.as_str(), value.as_bytes()));
    }

    match body {
        Body::Full(bytes) => response.body(bytes),
        Body::Stream(reader) => response.streaming(chunks(reader)),
        _ => HttpResponse::InternalServerError().body("the response has an unknown kind of body"),
    }
}

/// Reads a body while it arrives. The API has limits for all bodies except backups.
fn reader(mut body: web::Payload) -> ByteReader {
    // actix-web reads on one thread, and kontiki on any.
    let (mut sender, receiver) = futures::channel::mpsc::channel(1);
    actix_web::rt::spawn(async move {
        while let Some(chunk) = body.next().await {
            // The receiver ends if the API needs no more.
            if sender.send(chunk.map_err(std::io::Error::other)).await.is_err() {
                return;
            }
        }
    });
    Box::pin(receiver.into_async_read())
}

/// Reads a backup while it is sent.
fn chunks(reader: ByteReader) -> impl futures::Stream<Item = std::io::Result<web::Bytes>> {
    futures::stream::try_unfold(reader, |mut reader| async {
        let mut chunk = vec![0; 64 << 10];
        let length = reader.read(&mut chunk).await?;
        chunk.truncate(length);
        Ok((length > 0).then(|| (chunk.into(), reader)))
    })
}

#[cfg(test)]
mod tests {
    use actix_web::FromRequest as _;
    use actix_web::body::{BodySize, MessageBody as _};
    use actix_web::dev::ServiceResponse;
    use actix_web::test::{TestRequest, call_service, init_service, read_body};
    use kontiki::http::OUTCOME_HEADER;

    use super::*;

    struct Service {
        node: Node<Sum>,
        api: Arc<OperatorApi>,
    }

    impl Service {
        async fn start() -> Self {
            let (node, api) = kontiki_frameworks::start(Tokio::current()).await.unwrap();
            Self { node, api }
        }

        async fn send(&self, request: TestRequest) -> ServiceResponse {
            let routes = routes(self.node.clone(), Arc::clone(&self.api));
            let app = init_service(App::new().configure(routes)).await;
            call_service(&app, request.to_request()).await
        }

        /// Returns the body of a successful response.
        async fn body(&self, request: TestRequest) -> web::Bytes {
            let response = self.send(request).await;
            assert_eq!(response.status(), 200, "{}", response.request().uri());
            read_body(response).await
        }
    }

    fn get(path: &str) -> TestRequest {
        TestRequest::get().uri(path)
    }

    fn post(path: &str) -> TestRequest {
        TestRequest::post().uri(path)
    }

    #[actix_web::test]
    async fn routes_probes_and_operator_api_share_the_server() {
        let service = Service::start().await;

        assert_eq!(service.body(post("/sum/5")).await, "5");
        assert_eq!(service.body(get("/sum")).await, "5");

        assert_eq!(service.body(get("/live")).await, "live\n");
        assert_eq!(service.body(get("/ready")).await, "ready\n");
        assert!(service.body(get("/v1/status/leader")).await.starts_with(b"\"127.0.0.1:"));
        assert!(service.body(get("/ui/raft")).await.starts_with(b"<!doctype html>"));
        assert_eq!(service.send(get("/unknown")).await.status(), 404);
    }

    #[actix_web::test]
    async fn backup_is_streamed_and_restored() {
        let service = Service::start().await;
        assert_eq!(service.body(post("/sum/5")).await, "5");
        let response = service.send(get("/v1/operator/snapshot")).await;
        assert_eq!(response.response().body().size(), BodySize::Stream);
        let backup = read_body(response).await;
        assert_eq!(service.body(post("/sum/1")).await, "6");

        let restore = TestRequest::put().uri("/v1/operator/snapshot").set_payload(backup);
        assert_eq!(service.body(restore).await, "");

        assert_eq!(service.body(get("/sum")).await, "5");
    }

    #[actix_web::test]
    async fn stopped_node_responds_with_503_and_the_outcome() {
        let service = Service::start().await;
        service.node.clone().shutdown().await.unwrap();

        let response = service.send(post("/sum/5")).await;
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers().get(OUTCOME_HEADER).unwrap(), "not-applied");
        for path in ["/sum", "/live", "/ready"] {
            assert_eq!(service.send(get(path)).await.status(), 503, "{path}");
        }
    }

    #[actix_web::test]
    async fn request_has_the_address_of_the_client() {
        let address = "127.0.0.1:5000";
        let (request, mut payload) = get("/").peer_addr(address.parse().unwrap()).to_http_parts();
        let body = web::Payload::from_request(&request, &mut payload).await.unwrap();

        let converted = convert_request(&request, body).unwrap();

        assert_eq!(converted.extensions().get(), Some(&ClientAddress(address.to_owned())));
    }
}
