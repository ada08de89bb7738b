//! A bridge between the crate `http-types`, which tide and async-h1 use, and the crate `http`,
//! which kontiki's handlers use.
//!
//! The file depends on nothing else in this package, so you can copy it.

use std::io;
use std::pin::Pin;
use std::sync::Mutex;
use std::task::{Context, Poll};

use futures::io::{AsyncRead, BufReader};
use http_types::url::Position;
use http_types::{Request, Response, Status as _, StatusCode};
use kontiki::http::{Body, ClientAddress, Handler};
use kontiki::runtime::ByteReader;

/// Passes a request to a handler of kontiki, such as the operator API, and returns its response.
///
/// Both bodies are streamed, so a backup need not fit in memory.
pub async fn serve(handler: &dyn Handler, request: Request) -> http_types::Result<Response> {
    let request = convert_request(request).status(StatusCode::BadRequest)?;
    convert_response(handler.handle(request).await)
}

/// Returns the response for an error of kontiki. Use it instead of the operator `?`.
///
/// With `?`, every error becomes status 500. This function keeps the status, such as 503 from a
/// stopped node, and the header `kontiki-outcome`, which tells the client whether a retry is safe.
pub fn error_response(error: impl Into<kontiki::Error>) -> http_types::Result<Response> {
    convert_response(kontiki::http::error_response(error).map(Body::from))
}

fn convert_request(mut request: Request) -> http::Result<http::Request<Body>> {
    let path_and_query = &request.url()[Position::BeforePath..Position::AfterQuery];
    let mut head = http::Request::builder().method(request.method().as_ref()).uri(path_and_query);
    for (name, values) in &request {
        for value in values {
            head = head.header(name.as_str(), value.as_str());
        }
    }

    // Handlers name this address when they log a rejected request.
    if let Some(address) = request.peer_addr() {
        head = head.extension(ClientAddress(address.to_owned()));
    }

    head.body(Body::Stream(Box::pin(request.take_body())))
}

fn convert_response(response: http::Response<Body>) -> http_types::Result<Response> {
    let (head, body) = response.into_parts();

    // Set the headers first. Otherwise, `set_body` would add a second content type.
    let mut response = Response::new(StatusCode::try_from(head.status.as_u16())?);
    for (name, value) in &head.headers {
        response.append_header(name.as_str(), value.to_str()?);
    }

    match body {
        Body::Full(bytes) => response.set_body(Vec::from(bytes)),
        Body::Stream(reader) => {
            let reader = BufReader::new(SyncReader(Mutex::new(reader)));
            response.set_body(http_types::Body::from_reader(reader, None));
        }
        _ => http_types::bail!("the response has an unknown kind of body"),
    }
    Ok(response)
}

/// Makes a reader `Sync`, as `http-types` requires. The mutex is never locked.
struct SyncReader(Mutex<ByteReader>);

impl AsyncRead for SyncReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let reader = self.0.get_mut().expect("a mutex that is never locked is not poisoned");
        reader.as_mut().poll_read(cx, buffer)
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt as _;
    use futures::channel::mpsc;
    use futures::io::AsyncReadExt as _;

    use super::*;

    /// Responds with the headers and the body of the request. Further headers have the rest of it.
    struct Echo;

    #[async_trait::async_trait]
    impl Handler for Echo {
        async fn handle(&self, request: http::Request<Body>) -> http::Response<Body> {
            let (head, body) = request.into_parts();
            let mut response = http::Response::builder().status(202);
            for (name, value) in &head.headers {
                response = response.header(name, value);
            }
            if let Some(ClientAddress(address)) = head.extensions.get() {
                response = response.header("client", address);
            }
            response.header("line", format!("{} {}", head.method, head.uri)).body(body).unwrap()
        }
    }

    fn values(response: &Response, header: &str) -> Vec<String> {
        response[header].iter().map(ToString::to_string).collect()
    }

    #[async_std::test]
    async fn head_and_client_address_are_converted() {
        let mut request = Request::put("http://localhost/a%20b?stale&id=1");
        request.set_peer_addr(Some("127.0.0.1:5000"));
        request.insert_header("content-type", "application/json");
        request.append_header("accept", "text/plain");
        request.append_header("accept", "text/html");

        let response = serve(&Echo, request).await.unwrap();

        assert_eq!(response.status(), 202);
        assert_eq!(values(&response, "line"), ["PUT /a%20b?stale&id=1"]);
        assert_eq!(values(&response, "client"), ["127.0.0.1:5000"]);
        assert_eq!(values(&response, "content-type"), ["application/json"]);
        assert_eq!(values(&response, "accept"), ["text/plain", "text/html"]);
    }

    #[async_std::test]
    async fn bodies_are_streamed_with_their_errors() {
        let (sender, chunks) = mpsc::unbounded::<io::Result<&[u8]>>();
        sender.unbounded_send(Ok(b"first")).unwrap();
        sender.unbounded_send(Err(io::ErrorKind::ConnectionReset.into())).unwrap();
        drop(sender);
        let mut request = Request::put("http://localhost/");
        request.set_body(http_types::Body::from_reader(chunks.into_async_read(), None));

        let mut response = serve(&Echo, request).await.unwrap();

        // A bridge that collects a body would have met the error before it passes on any data.
        let mut first = [0; 5];
        response.read_exact(&mut first).await.unwrap();
        assert_eq!(&first, b"first");
        let error = response.read(&mut [0]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}
