//! Turns results into HTTP responses.

use std::io::Write as _;

use flate2::Compression;
use flate2::write::{DeflateEncoder, GzEncoder};
use http::header::{
    ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue,
    LOCATION, UPGRADE, VARY,
};
use http::request::Parts;
use http::{HeaderMap, Response};
use serde::Serialize;
use serde_json::Value;

use super::error::ApiError;
use super::go::QueryParameters;
use crate::http::{Body, OUTCOME_HEADER};
use crate::operator::call::ApiReply;
use crate::operator::console;
use crate::runtime::ByteReader;

/// Turns the result of a call into the HTTP response for `request`.
pub(crate) fn render(request: &Parts, result: Result<ApiReply, ApiError>) -> Response<Body> {
    let query = QueryParameters::parse(request.uri.query().unwrap_or_default());
    let is_pretty = query.first("pretty").is_some_and(|value| value != "0");

    // Select the status, the content type and the text of the body.
    let mut response = Response::new(Body::empty());
    let (content_type, text) = match result {
        // A backup is not text, and gets its own headers.
        Ok(ApiReply::Archive { digest, body }) => return archive(&digest, body),
        Ok(ApiReply::Console) => {
            let policy = HeaderValue::try_from(console::content_security_policy());
            let policy = policy.expect("base64 is valid in a header");
            response.headers_mut().insert(CONTENT_SECURITY_POLICY, policy);
            (Some("text/html; charset=utf-8"), console::page())
        }
        Ok(ApiReply::Empty) => (None, String::new()),
        Ok(ApiReply::Json(value)) => (Some("application/json"), format_json(&value, is_pretty)),
        Ok(ApiReply::Notice(text)) => {
            if let Ok(text) = HeaderValue::try_from(text) {
                response.headers_mut().insert("kontiki-notice", text);
            }
            (None, String::new())
        }
        Ok(ApiReply::Ordered { status, mut json }) => {
            *response.status_mut() = status;
            // This JSON is already serialized, with its fields in a fixed order. As in Nomad,
            // `pretty` adds only a final line break to it.
            if is_pretty {
                json.push('\n');
            }
            (Some("application/json"), json)
        }
        Ok(ApiReply::Prometheus(text)) => (Some("text/plain; version=0.0.4"), text),
        Ok(ApiReply::Text(text)) => (Some("text/plain; charset=utf-8"), text.to_owned()),
        Err(error) => {
            *response.status_mut() = error.status;
            if let Some(location) = error.location
                && let Ok(location) = HeaderValue::try_from(location)
            {
                response.headers_mut().insert(LOCATION, location);
            }
            if error.had_no_effect && !request.method.is_safe() {
                let outcome = HeaderValue::from_static("not-applied");
                response.headers_mut().insert(OUTCOME_HEADER, outcome);
            }
            match error.text {
                Some(text) => (Some("text/plain; charset=utf-8"), text),
                None => (None, String::new()),
            }
        }
    };

    let headers = response.headers_mut();
    headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    if let Some(content_type) = content_type {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    }

    // Compress the body if the client accepts that. Nomad also compresses empty bodies.
    let body = match encoding(&request.headers) {
        Some(algorithm) => {
            headers.insert(CONTENT_ENCODING, HeaderValue::from_static(algorithm));
            compress(algorithm, text.as_bytes()).into()
        }
        None => text.into(),
    };
    *response.body_mut() = body;
    response
}

fn archive(digest: &str, body: ByteReader) -> Response<Body> {
    let mut response = Response::new(Body::Stream(body));
    let headers = response.headers_mut();
    headers.insert(VARY, HeaderValue::from_static("Accept-Encoding"));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/x-gzip"));
    headers.insert("digest", HeaderValue::try_from(digest).expect("base64 is valid in a header"));
    response
}

fn format_json(value: &Value, is_pretty: bool) -> String {
    if !is_pretty {
        return value.to_string();
    }

    let mut text = Vec::new();
    let formatter = serde_json::ser::PrettyFormatter::with_indent(b"    ");
    let mut writer = serde_json::Serializer::with_formatter(&mut text, formatter);
    value.serialize(&mut writer).expect("a JSON value can always be written to memory");
    text.push(b'\n');
    String::from_utf8(text).expect("JSON is UTF-8")
}

/// Returns the first supported encoding that the client accepts.
fn encoding(headers: &HeaderMap) -> Option<&'static str> {
    let is_upgrade = headers.get(UPGRADE).is_some_and(|value| !value.is_empty());
    if is_upgrade {
        return None;
    }

    let accepted = headers.get(ACCEPT_ENCODING)?.to_str().ok()?;
    accepted.split(',').find_map(|name| match name.trim() {
        "deflate" => Some("deflate"),
        "gzip" => Some("gzip"),
        _ => None,
    })
}

/// Compresses a body with gzip or deflate. Deflate has no zlib header, as in Go.
fn compress(encoding: &str, bytes: &[u8]) -> Vec<u8> {
    let compressed = if encoding == "gzip" {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(bytes).and_then(|()| encoder.finish())
    } else {
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(bytes).and_then(|()| encoder.finish())
    };
    compressed.expect("writing to memory cannot fail")
}
