//! Handles the requests of other servers.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use http::{HeaderValue, Method, StatusCode};
use kontiki::http::{Body, ClientAddress, Handler};
use kontiki::runtime::{BoxStream, FailedStream, Listener, Runtime};

use crate::protocol::{Id, MAX_BODY_BYTES, Request, Secret, SessionKey, Side, random_id};
use crate::session::{ServerStream, Session};

/// The open sessions of other servers.
pub(crate) struct Sessions {
    secret: Secret,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    open: BTreeMap<Id, (SessionKey, Arc<Session>)>,
    /// `None` until the node starts.
    accepting: Option<Accepting>,
}

/// The senders are never cloned, because each clone may add a value to a full queue.
struct Accepting {
    runtime: Arc<dyn Runtime>,
    accepted: mpsc::Sender<(BoxStream, String)>,
    /// Has its own limit, so that rejections leave room for a session.
    rejected: mpsc::Sender<(BoxStream, String)>,
}

/// The reason why a request fails.
type Failure = (StatusCode, &'static str);

impl Sessions {
    pub(crate) fn new(secret: Secret) -> Self {
        Self { secret, state: Mutex::default() }
    }

    /// Accepts sessions from now on.
    pub(crate) fn listen(&self, runtime: Arc<dyn Runtime>, address: String) -> HttpListener {
        let (accepted, sessions) = mpsc::channel(MAX_ACCEPTED);
        let rejected = accepted.clone();
        self.lock().accepting = Some(Accepting { runtime, accepted, rejected });
        HttpListener { sessions, address }
    }

    /// Authenticates and handles a request, which either opens a session or carries its data.
    /// Returns the body of the response.
    ///
    /// A session is a byte stream that is tunneled through numbered POST requests and their
    /// responses. `proof` authenticates a request: with the shared secret for the first one, and
    /// with the key of the session for the others.
    async fn respond(
        self: &Arc<Self>,
        from: &str,
        request: http::Request<Body>,
    ) -> Result<Bytes, Failure> {
        if request.method() != Method::POST {
            return Err((StatusCode::METHOD_NOT_ALLOWED, "use POST"));
        }

        let body = request.into_body().collect(MAX_BODY_BYTES).await;
        let body = body.map_err(|_| (StatusCode::BAD_REQUEST, "the request is incomplete"))?;

        let invalid = (StatusCode::BAD_REQUEST, "this is no message of a server");
        match Request::decode(body).ok_or(invalid)? {
            Request::Open { nonce, proof } => {
                if !self.secret.is_valid_open(nonce, proof) {
                    self.report_rejection(from, "the client does not know the secret");
                    return Err((StatusCode::FORBIDDEN, "wrong secret"));
                }
                self.open(from, nonce)
            }
            Request::Send { session: id, part, proof } => {
                let open_session = self.lock().open.get(&id).cloned();
                let (key, session) =
                    open_session.ok_or((StatusCode::GONE, "the session has ended"))?;
                if !key.is_valid(Side::Client, &part, proof) {
                    self.report_rejection(from, "the request of a session is forged");
                    return Err((StatusCode::FORBIDDEN, "wrong secret"));
                }

                let Some(response) = session.exchange(part).await else {
                    self.report_rejection(from, "the request of a session was repeated");
                    return Err((StatusCode::CONFLICT, "the request was repeated"));
                };
                // Encode the response with this server's proof.
                Ok(key.response(&response))
            }
        }
    }

    /// Opens a session, and passes it to the transport as a new connection.
    fn open(self: &Arc<Self>, from: &str, nonce: Id) -> Result<Bytes, Failure> {
        let mut state = self.lock();
        let busy = (StatusCode::SERVICE_UNAVAILABLE, "the server is not ready");
        let State { open, accepting } = &mut *state;
        let Accepting { runtime, accepted, .. } = accepting.as_mut().ok_or(busy)?;

        let id = random_id(&**runtime);
        let session = Arc::<Session>::default();
        let sessions = Arc::clone(self);
        let stream = ServerStream::new(Arc::clone(&session), Arc::clone(runtime), move || {
            sessions.lock().open.remove(&id);
        });
        open.insert(id, (self.secret.session_key(nonce, id), session));

        // The transport limits the number of sessions by closing them.
        let sent = accepted.try_send((Box::new(stream), from.to_owned()));
        // Unlock first: an error contains the stream, which needs the lock when it is dropped.
        drop(state);
        sent.map_err(|_| busy)?;

        Ok(self.secret.opened(nonce, id))
    }

    /// Lets the transport count and log a rejected request.
    fn report_rejection(&self, from: &str, reason: &'static str) {
        let mut state = self.lock();
        let Some(Accepting { rejected, .. }) = &mut state.accepting else { return };
        let failed = FailedStream::new(&io::Error::new(io::ErrorKind::PermissionDenied, reason));
        // If the queue is full, this rejection is not counted.
        let _ = rejected.try_send((Box::new(failed), from.to_owned()));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // The code under the lock does not panic halfway through a change, so the data stays valid.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The handler for the requests of other servers.
pub(crate) struct Peers(pub(crate) Arc<Sessions>);

#[async_trait]
impl Handler for Peers {
    async fn handle(&self, request: http::Request<Body>) -> http::Response<Body> {
        let from = match request.extensions().get() {
            Some(ClientAddress(address)) => address.clone(),
            None => "unknown".to_owned(),
        };

        let (status, body) = match self.0.respond(&from, request).await {
            Ok(body) => (StatusCode::OK, body.into()),
            Err((status, reason)) => (status, Body::from(reason)),
        };

        let mut response = http::Response::new(body);
        *response.status_mut() = status;
        if status.is_success() {
            // `kontiki::http::Server` then protects the connection.
            response.headers_mut().insert("x-kontiki-peer", HeaderValue::from_static("1"));
        }
        response
    }
}

pub(crate) struct HttpListener {
    sessions: mpsc::Receiver<(BoxStream, String)>,
    address: String,
}

#[async_trait]
impl Listener for HttpListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        match self.sessions.next().await {
            Some(accepted) => Ok(accepted),
            // Another transport uses the same settings. This one receives nothing any more.
            None => std::future::pending().await,
        }
    }

    fn local_address(&self) -> io::Result<String> {
        Ok(self.address.clone())
    }
}

/// The maximum number of new sessions that wait for the transport.
const MAX_ACCEPTED: usize = 64;

#[cfg(test)]
impl Sessions {
    pub(crate) fn len(&self) -> usize {
        self.lock().open.len()
    }
}
