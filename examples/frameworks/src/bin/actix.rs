//! The operator API in an application with actix-web.
//!
//! `cargo run --bin actix`, then open `http://127.0.0.1:8080/ui/raft`.

use std::sync::Arc;

use actix_web::error::ErrorBadRequest;
use actix_web::http::StatusCode;
use actix_web::{App, HttpRequest, HttpResponse, HttpServer, web};
use futures::io::AsyncReadExt as _;
use futures::{SinkExt as _, StreamExt as _, TryStreamExt as _};
use kontiki::http::{Body, Handler as _};
use kontiki::operator::OperatorApi;
use kontiki::runtime::{ByteReader, Tokio};

type Api = web::Data<Arc<OperatorApi>>;

/// Converts the request and the response, because actix-web has its own types for them.
async fn operate(
    request: HttpRequest,
    body: web::Payload,
    api: Api,
) -> actix_web::Result<HttpResponse> {
    let mut converted =
        http::Request::builder().method(request.method().as_str()).uri(request.uri().to_string());
    for (name, value) in request.headers() {
        converted = converted.header(name.as_str(), value.as_bytes());
    }
    let converted = converted.body(Body::Stream(reader(body))).map_err(ErrorBadRequest)?;

    let (head, body) = api.handle(converted).await.into_parts();

    let status = StatusCode::from_u16(head.status.as_u16()).expect("both crates have the same");
    let mut response = HttpResponse::build(status);
    for (name, value) in &head.headers {
        response.append_header((name.as_str(), value.as_bytes()));
    }
    Ok(match body {
        Body::Full(bytes) => response.body(bytes),
        Body::Stream(reader) => response.streaming(chunks(reader)),
        _ => response.finish(),
    })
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

fn routes(config: &mut web::ServiceConfig) {
    config.route("/v1/{path:.*}", web::to(operate)).route("/ui/raft", web::to(operate));
}

#[actix_web::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let runtime = Tokio::new(tokio::runtime::Handle::current());
    let (node, api) = kontiki_frameworks::start(runtime).await?;
    let app = move || App::new().app_data(Api::new(api.clone())).configure(routes);
    HttpServer::new(app).bind("127.0.0.1:8080")?.run().await?;
    Ok(node.shutdown().await?)
}

#[cfg(test)]
mod tests {
    use actix_web::test::{TestRequest, call_and_read_body, init_service};

    use super::*;

    #[actix_web::test]
    async fn api_can_be_mounted() {
        let runtime = Tokio::new(tokio::runtime::Handle::current());
        let (_node, api) = kontiki_frameworks::start(runtime).await.unwrap();
        let app = init_service(App::new().app_data(Api::new(api)).configure(routes)).await;
        let get = |path: &str| TestRequest::get().uri(path).to_request();
        let leader = call_and_read_body(&app, get("/v1/status/leader")).await;
        assert!(leader.starts_with(b"\"127.0.0.1:"), "{leader:?}");
        let backup = call_and_read_body(&app, get("/v1/operator/snapshot")).await;
        let restore = TestRequest::put().uri("/v1/operator/snapshot").set_payload(backup);
        let restored = call_and_read_body(&app, restore.to_request()).await;
        assert_eq!(restored, "");
        assert!(call_and_read_body(&app, get("/ui/raft")).await.starts_with(b"<!doctype html>"));
    }
}
