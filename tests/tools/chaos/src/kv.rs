//! A client of the `kv` example. It reports whether a request was applied, was not applied, or may
//! have been applied.

use std::io;
use std::time::Duration;

use ureq::http::header::AUTHORIZATION;
use ureq::http::{Request, Response};

/// The result of a request. `applied` is the index of the last command that the response reflects.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum KvResponse {
    /// The key does not exist.
    Absent { applied: u64 },
    /// The request was applied by the entry at this index.
    Done { index: u64 },
    /// The value, and the index of the entry that wrote it.
    Found { value: String, index: u64, applied: u64 },
    /// The request was not applied and never will be.
    NotApplied(String),
    /// The comparison failed.
    Conflict { applied: u64 },
    /// The request may have been applied, or may still be applied.
    Unknown(String),
}

/// The condition of a write.
#[cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "only `chaos` compares values"))]
pub(crate) enum Condition<'a> {
    Always,
    /// The key does not exist.
    Absent,
    Value(&'a str),
}

pub(crate) struct Client {
    agent: ureq::Agent,
}

impl Client {
    /// Creates a client that never reuses a connection. If a reused connection turns out to be
    /// closed, the client cannot know whether the server read the request, and must not resend it.
    pub(crate) fn new(request_timeout: Duration) -> Self {
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(request_timeout))
            .http_status_as_error(false)
            .max_idle_connections(0)
            .max_idle_connections_per_host(0)
            .middleware(add_token)
            .proxy(None);
        Self { agent: config.build().into() }
    }

    pub(crate) fn get(&self, server: &str, key: &str) -> KvResponse {
        let request = Request::get(format!("http://{server}/kv/{key}")).body(());
        to_kv_response(self.agent.run(request.expect("a key is part of a URL")), &|response| {
            let (index, applied) =
                (header(response, "x-kv-index")?, header(response, "x-kv-applied")?);
            Some(KvResponse::Found { value: text(response)?, index, applied })
        })
    }

    pub(crate) fn put(
        &self,
        server: &str,
        key: &str,
        value: &str,
        only: &Condition<'_>,
    ) -> KvResponse {
        let condition = match only {
            Condition::Always => String::new(),
            Condition::Absent => "?cas_index=0".to_owned(),
            Condition::Value(value) => format!("?cas={value}"),
        };
        let request = Request::put(format!("http://{server}/kv/{key}{condition}")).body(value);
        to_kv_response(self.agent.run(request.expect("a key is part of a URL")), &written)
    }

    #[cfg(target_os = "linux")]
    pub(crate) fn delete(&self, server: &str, key: &str) -> KvResponse {
        let request = Request::delete(format!("http://{server}/kv/{key}")).body(());
        to_kv_response(self.agent.run(request.expect("a key is part of a URL")), &written)
    }

    /// Removes a server from the cluster with the operator API of another one.
    pub(crate) fn remove_peer(&self, server: &str, peer: &str) -> Result<(), String> {
        let url = format!("http://{server}/v1/operator/raft/peer?address={peer}");
        let request = Request::delete(url).body(()).map_err(|error| error.to_string())?;
        let mut response = self.agent.run(request).map_err(|error| error.to_string())?;
        match response.status().as_u16() {
            200 => Ok(()),
            status => Err(format!("removing {peer}: {status} {:?}", text(&mut response))),
        }
    }

    /// Holds back the version of the cluster, or permits it to rise.
    pub(crate) fn hold_version(&self, server: &str, is_held: bool) -> Result<(), String> {
        let change = format!("{{\"Change\": {{\"HoldVersion\": {is_held}}}}}");
        let request = Request::put(format!("http://{server}/v1/kontiki/membership")).body(change);
        let request = request.map_err(|error| error.to_string())?;
        let mut response = self.agent.run(request).map_err(|error| error.to_string())?;
        match response.status().as_u16() {
            200 => Ok(()),
            status => Err(format!("holding the version: {status} {:?}", text(&mut response))),
        }
    }

    /// Returns the status, the body and the `Date` header of any response.
    pub(crate) fn get_path(
        &self,
        server: &str,
        path: &str,
    ) -> Result<(u16, String, String), String> {
        let request = Request::get(format!("http://{server}{path}")).body(());
        let response = self.agent.run(request.map_err(|error| error.to_string())?);
        let mut response = response.map_err(|error| error.to_string())?;
        let date = response.headers().get("date").and_then(|date| date.to_str().ok());
        let date = date.unwrap_or_default().to_owned();
        let body = response.body_mut().read_to_string().map_err(|error| error.to_string())?;
        Ok((response.status().as_u16(), body, date))
    }
}

/// The token of servers that listen beyond loopback. The others ignore it.
pub(crate) const TOKEN: &str = "token-of-the-test";

fn add_token(
    mut request: Request<ureq::SendBody<'_>>,
    next: ureq::middleware::MiddlewareNext<'_>,
) -> Result<Response<ureq::Body>, ureq::Error> {
    let value = format!("Bearer {TOKEN}").try_into().expect("the token is ASCII");
    request.headers_mut().insert(AUTHORIZATION, value);
    next.handle(request)
}

type Read<'a> = &'a dyn Fn(&mut Response<ureq::Body>) -> Option<KvResponse>;

fn written(response: &mut Response<ureq::Body>) -> Option<KvResponse> {
    Some(KvResponse::Done { index: json(response)?["index"].as_u64()? })
}

fn to_kv_response(
    response: Result<Response<ureq::Body>, ureq::Error>,
    good: Read<'_>,
) -> KvResponse {
    let mut response = match response {
        Ok(response) => response,
        Err(error) if never_sent(&error) => return KvResponse::NotApplied(error.to_string()),
        Err(error) => return KvResponse::Unknown(error.to_string()),
    };
    let read = match response.status().as_u16() {
        200 => good(&mut response),
        404 => header(&response, "x-kv-applied").map(|applied| KvResponse::Absent { applied }),
        409 => {
            let applied = json(&mut response).and_then(|json| json["applied"].as_u64());
            applied.map(|applied| KvResponse::Conflict { applied })
        }
        status => json(&mut response).map(|json| match json["outcome"].as_str() {
            Some("not_applied") => KvResponse::NotApplied(json["error"].to_string()),
            _ => KvResponse::Unknown(format!("{status} {json}")),
        }),
    };
    read.unwrap_or_else(|| KvResponse::Unknown(format!("{} incomplete", response.status())))
}

fn header(response: &Response<ureq::Body>, name: &str) -> Option<u64> {
    response.headers().get(name)?.to_str().ok()?.parse().ok()
}

fn text(response: &mut Response<ureq::Body>) -> Option<String> {
    response.body_mut().read_to_string().ok()
}

fn json(response: &mut Response<ureq::Body>) -> Option<serde_json::Value> {
    serde_json::from_str(&text(response)?).ok()
}

/// Returns whether the connection failed before the request was sent.
fn never_sent(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::ConnectionFailed => true,
        ureq::Error::Io(error) => error.kind() == io::ErrorKind::ConnectionRefused,
        _ => false,
    }
}
