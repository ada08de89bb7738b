//! Connects to names that have several addresses, as [RFC 8305] describes.
//!
//! [RFC 8305]: https://www.rfc-editor.org/rfc/rfc8305

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::{Either, select};

use super::{BoxFuture, BoxStream, Net, Runtime, Timer, is_out_of_files};
use crate::common::escape::Escaped;
use crate::common::lock::lock;

/// Connects to servers by name, with the sockets of a [`Net`].
///
/// A name can have several addresses, of which some may not be reachable from this server, for
/// example with IPv6. The connector looks up the name and tries its addresses one after the other,
/// alternating between IPv6 and IPv4. While an attempt is pending, the next one begins after 250
/// ms. The first connection that succeeds is used, and for a minute, connections to this name begin
/// with the same address.
///
/// If a lookup takes longer than 250 ms, and a connection to this name has succeeded, the
/// connector uses the same addresses again. The result of that lookup serves the next connection.
/// If a lookup fails, the connector always uses the last known addresses.
///
/// ```
/// use std::future::ready;
/// use std::io;
/// use std::sync::Arc;
/// use std::time::Duration;
///
/// use kontiki::runtime::{BoxStream, Connector, Smol};
///
/// async fn connect(connector: &Connector) -> io::Result<BoxStream> {
///     let limit = Duration::from_secs(3);
///     Ok(connector.connect("db-1:4647", limit, |stream| ready(Ok(stream))).await?)
/// }
///
/// let connector = Connector::new(Arc::new(Smol::new()), Arc::new(Smol::new()));
/// # drop(connect(&connector));
/// ```
pub struct Connector {
    runtime: Arc<dyn Runtime>,
    net: Arc<dyn Net>,
    /// The preferred address of each name that has several.
    preferred: Mutex<BTreeMap<String, Preference>>,
    /// The result of the last successful lookup of each name.
    resolved: Mutex<BTreeMap<String, Resolved>>,
    /// The time for which that result may replace a failed or slow lookup, if it is limited.
    max_fallback_age: Option<Duration>,
}

/// The address with which the next connection to a name begins.
struct Preference {
    address: String,
    expires_at: Instant,
}

/// The last known addresses of a name.
#[derive(Default)]
struct Resolved {
    addresses: Vec<String>,
    expires_at: Option<Instant>,
    /// The address of the last successful connection.
    last_used: Option<String>,
    has_failed_lookup: bool,
    /// A lookup that was too slow for its connection. The next connection polls it, because a task
    /// would keep the sockets of the [`Net`] open after the connector is dropped.
    pending_lookup: Option<Lookup>,
}

type Lookup = BoxFuture<'static, io::Result<Vec<String>>>;

/// A connection could not be opened.
///
/// `address` is the requested one. If it was a name, the address that was used follows in
/// parentheses.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// No address accepted the connection.
    #[error("connecting to {address} failed")]
    Connect {
        /// The address.
        address: String,
        /// The reason. If there were several addresses, it names the reason for each.
        source: io::Error,
    },
    /// The connection was accepted, but its handshake failed.
    #[error("the handshake with {address} failed")]
    Handshake {
        /// The address.
        address: String,
        /// The reason.
        source: io::Error,
    },
    /// The addresses of the name could not be determined.
    #[error("the lookup of {address} failed")]
    Lookup {
        /// The name, with the port.
        address: String,
        /// The reason.
        source: io::Error,
    },
}

impl From<ConnectError> for io::Error {
    fn from(error: ConnectError) -> Self {
        let (ConnectError::Connect { source, .. }
        | ConnectError::Handshake { source, .. }
        | ConnectError::Lookup { source, .. }) = &error;
        Self::new(source.kind(), error)
    }
}

impl Connector {
    /// Creates a connector that uses the sockets of `net`.
    pub fn new(runtime: Arc<dyn Runtime>, net: Arc<dyn Net>) -> Self {
        Self {
            runtime,
            net,
            preferred: Mutex::default(),
            resolved: Mutex::default(),
            max_fallback_age: None,
        }
    }

    /// Limits the use of the last known addresses, for callers that do not authenticate their
    /// peer. The name may have been deleted, and its address given to a stranger.
    #[cfg(feature = "http-client")]
    pub(crate) fn limit_fallback(self, max_age: Duration) -> Self {
        Self { max_fallback_age: Some(max_age), ..self }
    }

    /// Connects to `address`, performs `handshake` on the new connection, and returns its result.
    ///
    /// `limit` applies to each attempt to connect, and again to the handshake, which includes that
    /// of [`Net::handshake`]. The lookup may take up to 30 seconds, because the resolvers of some
    /// systems try the next name server only after five.
    ///
    /// # Errors
    ///
    /// Returns an error if the lookup, all attempts to connect, or the handshake failed or took too
    /// long. If the handshake failed, the next call begins with another address, because a name may
    /// still have the address of a server that was replaced.
    pub async fn connect<T, F>(
        &self,
        address: &str,
        limit: Duration,
        handshake: impl FnOnce(BoxStream) -> F + Send,
    ) -> Result<T, ConnectError>
    where
        F: Future<Output = io::Result<T>> + Send,
    {
        let runtime = &*self.runtime;
        let net = &*self.net;

        // The candidates are the resolved addresses, in the order in which to try them.
        let lookup_failed = |source| ConnectError::Lookup { address: address.to_owned(), source };
        let resolved = self.resolve(address).await.map_err(lookup_failed)?;
        let candidates =
            in_order(resolved.clone(), self.preferred(address)).map_err(lookup_failed)?;

        // Race the candidates. If there are several, the error of the race names each of them.
        let connected = Race::new(runtime, net, &candidates, limit).run().await;
        let (winner_index, stream) = connected.map_err(|source| {
            let description = match candidates.as_slice() {
                [only] => describe(address, only),
                _ => address.to_owned(),
            };
            ConnectError::Connect { address: description, source }
        })?;
        let winner = &candidates[winner_index];

        // The network's own handshake, such as TLS, comes before the `handshake` of the caller.
        let handshakes = async {
            let stream = net.handshake(address, stream).await?;
            handshake(stream).await
        };
        let result = within(runtime, limit, handshakes).await;

        // The next connection tries the winner first. After a failed handshake, it begins with the
        // following address instead, so that each address gets its turn.
        let position = resolved.iter().position(|other| other == winner).unwrap_or_default();
        match result {
            Ok(connection) => {
                self.prefer(address, &resolved, position);
                if let Some(known) = lock(&self.resolved).get_mut(address) {
                    known.last_used = Some(winner.clone());
                }
                Ok(connection)
            }
            Err(source) => {
                self.prefer(address, &resolved, (position + 1) % resolved.len());
                Err(ConnectError::Handshake { address: describe(address, winner), source })
            }
        }
    }

    /// Returns the resolved address of the last successful connection to `address`.
    #[must_use]
    pub fn last_used(&self, address: &str) -> Option<String> {
        lock(&self.resolved).get(address)?.last_used.clone()
    }

    /// Looks up the addresses of a name. If the lookup is slow and an earlier result is cached,
    /// returns that result, and keeps the unfinished lookup for the next call.
    ///
    /// A joining server needs several short-lived connections at the same time. If each of them
    /// waited for a slow lookup, they might never all be open together.
    async fn resolve(&self, name: &str) -> io::Result<Vec<String>> {
        self.forget_if_expired(name);
        let pending_lookup = self.take_pending_lookup(name);
        let lookup = pending_lookup.unwrap_or_else(|| self.new_lookup(name));

        let trusted = lock(&self.resolved)
            .get(name)
            .filter(|known| known.last_used.is_some())
            .map(|known| known.addresses.clone());
        let Some(trusted) = trusted else { return self.handle_lookup(name, lookup.await) };

        let timer = self.runtime.timer(self.runtime.now() + MAX_LOOKUP_DELAY);
        match select(lookup, timer).await {
            Either::Left((result, _)) => self.handle_lookup(name, result),
            Either::Right(((), lookup)) => {
                if let Some(known) = lock(&self.resolved).get_mut(name) {
                    known.pending_lookup = Some(lookup);
                }
                Ok(trusted)
            }
        }
    }

    fn forget_if_expired(&self, name: &str) {
        let mut cache = lock(&self.resolved);
        let expires_at = cache.get(name).and_then(|known| known.expires_at);
        if expires_at.is_some_and(|expires_at| expires_at <= self.runtime.now()) {
            cache.remove(name);
        }
    }

    /// Takes over the lookup of an earlier connection, unless it has ended.
    fn take_pending_lookup(&self, name: &str) -> Option<Lookup> {
        let mut lookup = lock(&self.resolved).get_mut(name)?.pending_lookup.take()?;
        let Some(result) = (&mut lookup).now_or_never() else { return Some(lookup) };

        // The result may be old by now. It only updates the known addresses.
        let _ = self.handle_lookup(name, result);
        None
    }

    fn new_lookup(&self, name: &str) -> Lookup {
        let runtime = Arc::clone(&self.runtime);
        let net = Arc::clone(&self.net);
        let name = name.to_owned();
        Box::pin(async move {
            let addresses = within(&*runtime, LOOKUP_TIMEOUT, net.lookup(&name)).await?;
            if addresses.is_empty() { Err(no_address()) } else { Ok(addresses) }
        })
    }

    /// Remembers the result of a lookup, or replaces its failure by the last known addresses.
    fn handle_lookup(
        &self,
        name: &str,
        result: io::Result<Vec<String>>,
    ) -> io::Result<Vec<String>> {
        let error = match result {
            Ok(addresses) => {
                self.remember(name, addresses.clone());
                return Ok(addresses);
            }
            Err(error) => error,
        };

        let mut cache = lock(&self.resolved);
        let Some(known) = cache.get_mut(name) else { return Err(error) };
        if !known.has_failed_lookup && known.last_used.is_some() {
            let name = Escaped(name);
            tracing::warn!(%error, "the lookup of {name} failed; using its last known addresses");
        }
        known.has_failed_lookup = true;
        Ok(known.addresses.clone())
    }

    fn remember(&self, name: &str, addresses: Vec<String>) {
        let mut cache = lock(&self.resolved);
        if cache.len() >= MAX_PREFERRED && !cache.contains_key(name) {
            // Names that have never worked must not displace those of the members.
            cache.retain(|_, known| known.last_used.is_some());
            if cache.len() >= MAX_PREFERRED {
                cache.pop_first();
            }
        }

        let known = cache.entry(name.to_owned()).or_default();
        known.addresses = addresses;
        known.expires_at = self.max_fallback_age.map(|age| self.runtime.now() + age);
        known.has_failed_lookup = false;
    }

    fn preferred(&self, name: &str) -> Option<String> {
        let now = self.runtime.now();
        let preferred = lock(&self.preferred);
        let preference = preferred.get(name)?;
        if now < preference.expires_at { Some(preference.address.clone()) } else { None }
    }

    /// Lets the next connections to `name` begin with `addresses[next]`.
    fn prefer(&self, name: &str, addresses: &[String], next: usize) {
        let mut preferred = lock(&self.preferred);
        if addresses.len() < 2 {
            preferred.remove(name);
            return;
        }

        if preferred.len() >= MAX_PREFERRED && !preferred.contains_key(name) {
            // The next connection to the evicted name may take longer.
            preferred.pop_first();
        }
        let expires_at = self.runtime.now() + PREFERRED_FOR;
        let preference = Preference { address: addresses[next].clone(), expires_at };
        preferred.insert(name.to_owned(), preference);
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").field("net", &self.net).finish_non_exhaustive()
    }
}

/// Returns the addresses of `host:port`, as the resolver of the system orders them. It runs on a
/// thread that may block. Useful for implementations of [`Net::lookup`].
///
/// # Errors
///
/// Returns the error of the resolver, or an error if the port is missing.
pub async fn lookup_host(runtime: &dyn Runtime, address: &str) -> io::Result<Vec<String>> {
    if address.parse::<SocketAddr>().is_ok() {
        return Ok(vec![address.to_owned()]);
    }

    let (sender, receiver) = oneshot::channel();
    let name = address.to_owned();
    // Dropping the future does not stop the work.
    drop(runtime.spawn_blocking(Box::new(move || {
        let result = name
            .to_socket_addrs()
            .map(|addresses| addresses.map(|address| address.to_string()).collect())
            .map_err(lookup_failure);
        // The receiver is dropped if the caller has stopped waiting.
        let _ = sender.send(result);
    })));

    receiver.await.map_err(io::Error::other)?
}

/// Returns the real cause of a failed lookup. Without a file descriptor for its configuration,
/// glibc reports that the name is unknown.
fn lookup_failure(error: io::Error) -> io::Error {
    if cfg!(unix)
        && let Err(cause) = std::fs::File::open("/dev/null")
        && is_out_of_files(&cause)
    {
        return cause;
    }
    error
}

/// Connects to the first address of a name that works. For implementations of [`Net::dial`].
#[cfg(any(
    feature = "runtime-async-std",
    feature = "runtime-sim",
    feature = "runtime-smol",
    feature = "runtime-tokio"
))]
pub(super) async fn dial<N: Net + Runtime>(net: &N, address: &str) -> io::Result<BoxStream> {
    let addresses = in_order(net.lookup(address).await?, None)?;
    // The limit of most systems for each address.
    let limit = Duration::from_secs(120);
    let (_, stream) = Race::new(net, net, &addresses, limit).run().await?;
    Ok(stream)
}

/// Returns the requested address for an error message, followed by the used one if they differ.
fn describe(requested: &str, used: &str) -> String {
    if used == requested { requested.to_owned() } else { format!("{requested} ({used})") }
}

fn no_address() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "the name has no address")
}

/// Orders the addresses of a name for the attempts to connect.
///
/// Begins with the preferred address, or else the first one, and alternates between IPv6 and IPv4.
/// If one of the two families does not work, this costs only one delay.
fn in_order(mut addresses: Vec<String>, preferred: Option<String>) -> io::Result<Vec<String>> {
    // Move the preferred address to the front.
    if let Some(preferred) = preferred
        && let Some(position) = addresses.iter().position(|address| *address == preferred)
    {
        addresses[..=position].rotate_right(1);
    }

    let Some(first) = addresses.first() else {
        return Err(no_address());
    };
    let is_ipv6 = |address: &str| address.starts_with('[');
    let begins_with_ipv6 = is_ipv6(first);
    let (first_family, second_family): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| is_ipv6(address) == begins_with_ipv6);

    // Interleave the two families.
    let mut second_family = second_family.into_iter();
    let mut ordered = Vec::new();
    for address in first_family {
        ordered.push(address);
        ordered.extend(second_family.next());
    }
    ordered.extend(second_family);
    Ok(ordered)
}

/// Attempts to connect to the addresses of a name. The first connection that succeeds is used.
struct Race<'a> {
    runtime: &'a dyn Runtime,
    net: &'a dyn Net,
    addresses: &'a [String],
    limit: Duration,
    /// The number of attempts that have begun.
    begun: usize,
    /// The pending attempts, with the positions of their addresses.
    pending: Vec<(usize, BoxFuture<'a, io::Result<BoxStream>>)>,
    /// Expires when the next attempt may begin. `None` if it may begin immediately.
    delay: Option<Pin<Box<dyn Timer>>>,
    failures: Vec<(usize, io::Error)>,
}

impl<'a> Race<'a> {
    fn new(
        runtime: &'a dyn Runtime,
        net: &'a dyn Net,
        addresses: &'a [String],
        limit: Duration,
    ) -> Self {
        Self {
            runtime,
            net,
            addresses,
            limit,
            begun: 0,
            pending: Vec::new(),
            delay: None,
            failures: Vec::new(),
        }
    }

    /// Returns the connection, and the position of its address.
    async fn run(mut self) -> io::Result<(usize, BoxStream)> {
        poll_fn(|cx| {
            loop {
                if let Poll::Ready(done) = self.poll_pending(cx) {
                    return Poll::Ready(done);
                }

                if self.begun < self.addresses.len() && self.poll_delay(cx).is_ready() {
                    self.begin();
                } else if self.pending.is_empty() {
                    return Poll::Ready(Err(self.failure()));
                } else {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Begins the attempt for the next address.
    fn begin(&mut self) {
        let connecting = self.net.connect(&self.addresses[self.begun]);
        let attempt: BoxFuture<'a, _> = Box::pin(within(self.runtime, self.limit, connecting));
        self.pending.push((self.begun, attempt));
        self.begun += 1;

        let has_more = self.begun < self.addresses.len();
        self.delay = if has_more {
            Some(self.runtime.timer(self.runtime.now() + ATTEMPT_DELAY))
        } else {
            None
        };
    }

    fn poll_delay(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.delay {
            Some(delay) => delay.as_mut().poll(cx),
            None => Poll::Ready(()),
        }
    }

    /// Returns the first connection, or an error that would also affect the other addresses.
    fn poll_pending(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<(usize, BoxStream)>> {
        let mut index = 0;
        while let Some((position, attempt)) = self.pending.get_mut(index) {
            let position = *position;
            match attempt.as_mut().poll(cx) {
                Poll::Pending => index += 1,
                Poll::Ready(Ok(stream)) => return Poll::Ready(Ok((position, stream))),
                Poll::Ready(Err(error)) if is_out_of_files(&error) => {
                    return Poll::Ready(Err(error));
                }
                Poll::Ready(Err(error)) => {
                    drop(self.pending.remove(index));
                    self.failures.push((position, error));
                    // Do not wait before the next attempt.
                    self.delay = None;
                }
            }
        }
        Poll::Pending
    }

    /// Combines the errors of all attempts.
    fn failure(&mut self) -> io::Error {
        let reasons: Vec<String> = self
            .failures
            .iter()
            .map(|(position, error)| format!("{}: {error}", self.addresses[*position]))
            .collect();

        // A refusal says most about the server. Its other addresses may only lack a route.
        self.failures.sort_by_key(|(_, error)| error.kind() == io::ErrorKind::ConnectionRefused);
        let (_, last) = self.failures.pop().expect("each attempt has failed");
        if reasons.len() == 1 { last } else { io::Error::new(last.kind(), reasons.join(", ")) }
    }
}

async fn within<T>(
    runtime: &dyn Runtime,
    limit: Duration,
    task: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    match select(pin!(task), runtime.timer(runtime.now() + limit)).await {
        Either::Left((done, _)) => done,
        Either::Right(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// The time after which the next address is tried, as RFC 8305 recommends.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The maximum duration of a lookup. glibc tries up to three name servers twice, for five seconds
/// each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a connection waits for a lookup, if earlier addresses are known.
const MAX_LOOKUP_DELAY: Duration = Duration::from_millis(250);
/// The time for which a working address is preferred. Another server may belong to the first one by
/// then.
const PREFERRED_FOR: Duration = Duration::from_secs(60);
/// The maximum number of names whose addresses are remembered.
const MAX_PREFERRED: usize = 1_000;

#[cfg(test)]
#[cfg(feature = "runtime-sim")]
mod tests;
