//! Serves the key-value store and the operator API over HTTP on the same port.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http::{Method, Request, Response, StatusCode};
use kontiki::http::{Body, BodyError, Handler, error_response};
use kontiki::operator::OperatorApi;
use kontiki::{Error, Freshness, Node, Outcome, ProposeError, ReadError};
use percent_encoding::NON_ALPHANUMERIC;
use serde_json::json;

use crate::store::{Command, Condition, DefaultMap, Hex, Map, Store, StoreResponse, Stored};

/// The HTTP interface of one node.
pub struct Service<M: Map = DefaultMap> {
    /// The node that serves `/kv`.
    pub node: Node<Store<M>>,
    /// The handler of all other paths.
    pub operator: Arc<OperatorApi>,
}

#[async_trait]
impl<M: Map> Handler for Service<M> {
    async fn handle(&self, request: Request<Body>) -> Response<Body> {
        let path = request.uri().path();
        if path == "/kv" || path.starts_with("/kv/") {
            return self.kv(request).await.unwrap_or_else(|response| response);
        }
        self.operator.handle(request).await
    }
}

type KvResult = Result<Response<Body>, Response<Body>>;

impl<M: Map> Service<M> {
    async fn kv(&self, request: Request<Body>) -> KvResult {
        let (head, body) = request.into_parts();
        let query = Query::parse(head.uri.query().unwrap_or_default());
        let key = head.uri.path().strip_prefix("/kv/").map(percent_decode);
        match (&head.method, key) {
            (&Method::GET, None) => self.list(&query).await,
            (&Method::GET, Some(key)) => self.get(&key, &query).await,
            (&Method::PUT, Some(key)) => self.put(key, &query, body).await,
            (&Method::DELETE, Some(key)) => self.propose(Command::Delete { key: Hex(key) }).await,
            (_, key) => Err(wrong_method(if key.is_some() { "GET, PUT, DELETE" } else { "GET" })),
        }
    }

    async fn list(&self, query: &Query) -> KvResult {
        let prefix = query.value("prefix").unwrap_or_default();
        let keys = |store: &Store<M>| store.keys(&prefix).map(display_key).collect::<Vec<String>>();
        let keys = self.node.read_with(query.freshness().map_err(bad_request)?, keys).await;
        let keys = keys.map_err(read_error)?;
        Ok(reply(StatusCode::OK, &json!(keys)))
    }

    /// Returns a value. With the parameter `index`, waits until the key has a higher index, as the
    /// blocking queries of Consul and Nomad do.
    async fn get(&self, key: &[u8], query: &Query) -> KvResult {
        let freshness = query.freshness().map_err(bad_request)?;
        let read = match query.wait().map_err(bad_request)? {
            None => self.node.read_with(freshness, |store| Lookup::new(store, key)).await,
            Some((index, timeout)) => self.wait_for_change(key, index, freshness, timeout).await,
        };
        let Lookup { stored, index, applied } = read.map_err(read_error)?;

        let mut response = match stored {
            None => failure(StatusCode::NOT_FOUND, "key not found"),
            Some(stored) => {
                let mut response = Response::new(Body::from(stored.value.0));
                response.headers_mut().insert("content-type", OCTET_STREAM);
                response
            }
        };

        response.headers_mut().insert("x-kv-index", index.into());
        // The log index of the state that was read. A consistency checker needs it, also for keys
        // that do not exist.
        response.headers_mut().insert("x-kv-applied", applied.into());
        Ok(response)
    }

    /// Looks up a key as soon as its index exceeds `index`, or else after `timeout`.
    async fn wait_for_change(
        &self,
        key: &[u8],
        index: u64,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<Lookup, ReadError> {
        let mut first_identity = None;
        let changed = |store: &Store<M>| {
            // A restore counts as a change, because the index of a restored key can be lower.
            let identity = first_identity.get_or_insert_with(|| Arc::clone(&store.identity));
            let is_replaced = !Arc::ptr_eq(identity, &store.identity);
            (is_replaced || store.index(key) > index).then(|| Lookup::new(store, key))
        };

        match self.node.wait_until_with(freshness, timeout, changed).await {
            Err(ReadError::ConditionNotMet) => {
                self.node.read_with(Freshness::AtIndex(0), |store| Lookup::new(store, key)).await
            }
            result => result,
        }
    }

    async fn put(&self, key: Vec<u8>, query: &Query, body: Body) -> KvResult {
        let index = query.number("cas_index").map_err(bad_request)?;
        let only_if = match (query.value("cas"), index) {
            (None, None) => None,
            (Some(value), None) => Some(Condition::Value(Hex(value))),
            (None, Some(index)) => Some(Condition::Index(index)),
            _ => return Err(failure(StatusCode::BAD_REQUEST, "use cas or cas_index, not both")),
        };

        let value = body.collect(MAX_BODY_BYTES).await.map_err(|error| match error {
            BodyError::TooLarge { .. } => {
                failure(StatusCode::PAYLOAD_TOO_LARGE, &error.to_string())
            }
            BodyError::Io(error) if error.kind() == ErrorKind::TimedOut => {
                failure(StatusCode::REQUEST_TIMEOUT, "reading the request body timed out")
            }
            error => failure(StatusCode::BAD_REQUEST, &error.to_string()),
        })?;
        self.propose(Command::Put { key: Hex(key), value: Hex(value.to_vec()), only_if }).await
    }

    async fn propose(&self, command: Command) -> KvResult {
        match self.node.propose(&command).await {
            Ok(StoreResponse::Done { index }) => {
                Ok(reply(StatusCode::OK, &json!({ "index": index })))
            }
            Ok(StoreResponse::Conflict { index, at }) => {
                let text =
                    json!({ "error": "the comparison failed", "index": index, "applied": at });
                Err(reply(StatusCode::CONFLICT, &text))
            }
            Err(error) => Err(propose_error(error)),
        }
    }
}

/// What a read has found for one key.
struct Lookup {
    stored: Option<Stored>,
    /// The log index of the last change of the key.
    index: u64,
    /// The log index of the last applied command.
    applied: u64,
}

impl Lookup {
    fn new<M: Map>(store: &Store<M>, key: &[u8]) -> Self {
        Self {
            stored: store.value(key).cloned(),
            index: store.index(key),
            applied: store.applied(),
        }
    }
}

fn read_error(error: ReadError) -> Response<Body> {
    node_error(error.into(), Outcome::NotApplied)
}

fn propose_error(error: ProposeError) -> Response<Body> {
    let outcome = error.outcome();
    node_error(error.into(), outcome)
}

/// Returns the response of the library for an error, with JSON as its body.
fn node_error(error: Error, outcome: Outcome) -> Response<Body> {
    let outcome = match outcome {
        Outcome::Applied => "applied",
        Outcome::NotApplied => "not_applied",
        Outcome::Unknown => "unknown",
    };

    let mut response = error_response(error);
    response.headers_mut().insert("content-type", JSON);
    response.map(|text| json!({ "error": text.trim_end(), "outcome": outcome }).to_string().into())
}

fn bad_request(error: String) -> Response<Body> {
    failure(StatusCode::BAD_REQUEST, &error)
}

fn failure(status: StatusCode, error: &str) -> Response<Body> {
    reply(status, &json!({ "error": error }))
}

fn wrong_method(allowed: &'static str) -> Response<Body> {
    let mut response = failure(StatusCode::METHOD_NOT_ALLOWED, &format!("supported: {allowed}"));
    response.headers_mut().insert("allow", http::HeaderValue::from_static(allowed));
    response
}

fn reply(status: StatusCode, value: &serde_json::Value) -> Response<Body> {
    let mut response = Response::new(Body::from(value.to_string()));
    *response.status_mut() = status;
    response.headers_mut().insert("content-type", JSON);
    response
}

/// The query parameters of a request, decoded like those of an HTML form. Names and values are
/// bytes.
struct Query(Vec<(Vec<u8>, Vec<u8>)>);

impl Query {
    fn parse(query: &str) -> Self {
        let pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        let decoded = |text: &str| percent_decode(&text.replace('+', " "));
        Self(pairs.map(|(key, value)| (decoded(key), decoded(value))).collect())
    }

    fn value(&self, key: &str) -> Option<Vec<u8>> {
        self.0.iter().find(|(name, _)| name == key.as_bytes()).map(|(_, value)| value.clone())
    }

    fn text(&self, key: &str) -> Option<String> {
        self.value(key).map(|value| String::from_utf8_lossy(&value).into_owned())
    }

    fn number(&self, key: &str) -> Result<Option<u64>, String> {
        let Some(text) = self.text(key) else { return Ok(None) };
        text.parse().map(Some).map_err(|_| format!("{key} must be a number"))
    }

    /// Returns how current the state must be.
    fn freshness(&self) -> Result<Freshness, String> {
        match self.text("consistency").as_deref() {
            None | Some("linearizable" | "lease") => Ok(Freshness::Current),
            // The current state of this server.
            Some("stale") => Ok(Freshness::AtIndex(0)),
            Some(_) => Err("consistency must be linearizable, lease or stale".to_owned()),
        }
    }

    /// Returns the index after which the request waits for a change, and the maximum time. Returns
    /// `None` if the request does not wait.
    fn wait(&self) -> Result<Option<(u64, Duration)>, String> {
        let wait = match self.text("wait") {
            None => Duration::ZERO,
            Some(text) => humantime::parse_duration(&text)
                .map_err(|_| "wait must be a duration such as 30s or 5m")?,
        };
        let wait = if wait.is_zero() { DEFAULT_WAIT } else { wait.min(MAX_WAIT) };
        Ok(self.number("index")?.filter(|index| *index > 0).map(|index| (index, wait)))
    }
}

fn percent_decode(text: &str) -> Vec<u8> {
    percent_encoding::percent_decode_str(text).collect()
}

/// Returns a key as text for JSON. A key that is not UTF-8 is written with percent escapes.
fn display_key(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) => text.to_owned(),
        Err(_) => percent_encoding::percent_encode(key, NON_ALPHANUMERIC).to_string(),
    }
}

/// The maximum size of a command: a key, a value and possibly a value to compare with. Base-16 text
/// doubles their length. The size of a request head limits the key and the value to compare with.
pub const MAX_COMMAND_BYTES: usize = 2 * MAX_BODY_BYTES + (512 << 10);
const MAX_BODY_BYTES: usize = 1 << 20;
/// How long a blocking query waits. These are the limits of Consul. Behind nginx or a load balancer
/// of AWS, clients must pass a `wait` below 60 seconds, after which these proxies return 504.
const DEFAULT_WAIT: Duration = Duration::from_secs(5 * 60);
const MAX_WAIT: Duration = Duration::from_secs(10 * 60);
const JSON: http::HeaderValue = http::HeaderValue::from_static("application/json");
const OCTET_STREAM: http::HeaderValue = http::HeaderValue::from_static("application/octet-stream");
