//! The operator API in an application with tide, which is unmaintained.
//!
//! `cargo run --bin tide`, then open `http://127.0.0.1:8080/ui/raft`.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use futures::future::{Either, select};
use futures::io::{AsyncRead, BufReader};
use kontiki::http::{Body, Handler as _};
use kontiki::operator::OperatorApi;
use kontiki::runtime::{AsyncStd, ByteReader};

type Request = tide::Request<Arc<OperatorApi>>;

/// Converts the request and the response, because tide has its own types for them.
async fn operate(mut request: Request) -> tide::Result {
    let url = request.url();
    let query = url.query().map_or_else(String::new, |query| format!("?{query}"));
    let uri = format!("{}{query}", url.path());
    let mut converted = http::Request::builder().method(request.method().as_ref()).uri(uri);
    for (name, values) in &request {
        for value in values {
            converted = converted.header(name.as_str(), value.as_str());
        }
    }
    let body = Body::Stream(Box::pin(request.take_body()));

    let (head, body) = request.state().handle(converted.body(body)?).await.into_parts();

    let mut response = tide::Response::new(head.status.as_u16());
    for (name, value) in &head.headers {
        response.append_header(name.as_str(), value.to_str()?);
    }
    match body {
        Body::Full(bytes) => response.set_body(bytes.to_vec()),
        Body::Stream(reader) => {
            let reader = BufReader::new(SyncReader(Mutex::new(reader)));
            response.set_body(tide::Body::from_reader(reader, None));
        }
        _ => {}
    }

    // tide sets another content type together with the body.
    if let Some(content_type) = head.headers.get("content-type") {
        response.insert_header("content-type", content_type.to_str()?);
    }
    Ok(response)
}

/// tide requires readers that can be shared between threads.
struct SyncReader(Mutex<ByteReader>);

impl AsyncRead for SyncReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let reader = self.0.get_mut().expect("no other thread uses the reader");
        reader.as_mut().poll_read(cx, buffer)
    }
}

fn app(api: Arc<OperatorApi>) -> tide::Server<Arc<OperatorApi>> {
    let mut app = tide::with_state(api);
    app.at("/v1/*").all(operate);
    app.at("/ui/raft").all(operate);
    app
}

#[async_std::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut shutdown = kontiki::shutdown_signal()?;
    let (node, api) = kontiki_frameworks::start(AsyncStd::new()).await?;

    let server = Box::pin(app(api).listen("127.0.0.1:8080"));
    if let Either::Right((served, _)) = select(&mut shutdown, server).await {
        served?;
    }
    Ok(node.shutdown().await?)
}

#[cfg(test)]
mod tests {
    use tide::http::{Method, Request, Url};

    use super::*;

    #[async_std::test]
    async fn api_can_be_mounted() {
        let (_node, api) = kontiki_frameworks::start(AsyncStd::new()).await.unwrap();
        let app = app(api);
        let request = |method, path: &str| {
            Request::new(method, Url::parse(&format!("http://localhost{path}")).unwrap())
        };
        let send = async |request| -> Vec<u8> {
            let mut response: tide::Response = app.respond(request).await.unwrap();
            assert_eq!(response.status(), 200);
            response.take_body().into_bytes().await.unwrap()
        };
        let leader = send(request(Method::Get, "/v1/status/leader")).await;
        assert!(leader.starts_with(b"\"127.0.0.1:"), "{leader:?}");
        let backup = send(request(Method::Get, "/v1/operator/snapshot")).await;
        let mut restore = request(Method::Put, "/v1/operator/snapshot");
        restore.set_body(backup);
        assert_eq!(send(restore).await, b"");
        assert!(send(request(Method::Get, "/ui/raft")).await.starts_with(b"<!doctype html>"));
    }
}
