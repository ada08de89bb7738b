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
use crate::common::lock::lock;

/// Connects to servers by name, with the sockets of a [`Net`].
///
/// A name can have several addresses, of which some may not be reachable from this server, for
/// example with IPv6. The connector looks up the name and tries its addresses one after the other,
/// alternating between IPv6 and IPv4. While an attempt is pending, the next one begins after 250
/// ms. The first connection that succeeds is used, and for a minute, connections to this name begin
/// with the same address.
///
/// If a lookup takes longer than 250 ms, and the last connection to this name has succeeded, the
/// connector uses the same addresses again. The result of that lookup serves the next connection.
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
    /// For each name with several addresses: the one with which the next connection begins, and the
    /// end of this preference.
    preferred: Mutex<BTreeMap<String, (String, Instant)>>,
    /// The result of the last lookup of each name, unless a connection has failed since.
    resolved: Mutex<BTreeMap<String, Resolved>>,
}

/// The last known addresses of a name.
struct Resolved {
    addresses: Vec<String>,
    /// A lookup that was too slow for its connection. The next connection polls it, because a task
    /// would keep the sockets of the [`Net`] open after the connector is dropped.
    refresh: Option<BoxFuture<'static, io::Result<Vec<String>>>>,
}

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
        Self { runtime, net, preferred: Mutex::default(), resolved: Mutex::default() }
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
        let connected = self.try_connect(address, limit, handshake).await;
        if connected.is_err() {
            // The server may have moved, so the next connection waits for its lookup.
            lock(&self.resolved).remove(address);
        }
        connected
    }

    async fn try_connect<T, F>(
        &self,
        address: &str,
        limit: Duration,
        handshake: impl FnOnce(BoxStream) -> F + Send,
    ) -> Result<T, ConnectError>
    where
        F: Future<Output = io::Result<T>> + Send,
    {
        let Self { runtime, net, .. } = self;
        let found = self.resolve(address).await;
        let ordered =
            found.and_then(|found| Ok((in_order(found.clone(), self.preferred(address))?, found)));
        let (addresses, found) = ordered
            .map_err(|source| ConnectError::Lookup { address: address.to_owned(), source })?;
        let used = |at: usize| match &*addresses[at] {
            same if same == address => address.to_owned(),
            used => format!("{address} ({used})"),
        };
        let connected = Race::new(&**runtime, &**net, &addresses, limit).run().await;
        let (at, stream) = connected.map_err(|source| ConnectError::Connect {
            address: if addresses.len() == 1 { used(0) } else { address.to_owned() },
            source,
        })?;
        let shaking_hands = async { handshake(net.handshake(address, stream).await?).await };
        let done = within(&**runtime, limit, shaking_hands).await;
        // In the order of the lookup, so that each address gets its turn.
        let at_lookup = found.iter().position(|one| *one == addresses[at]).unwrap_or_default();
        let next = if done.is_ok() { at_lookup } else { (at_lookup + 1) % found.len() };
        self.prefer(address, &found, next);
        done.map_err(|source| ConnectError::Handshake { address: used(at), source })
    }

    /// Returns the addresses of a name, or its earlier ones if the lookup is slow.
    ///
    /// A joining server needs several short-lived connections at once. If each of them waited for
    /// a slow lookup, one could always be missing.
    async fn resolve(&self, name: &str) -> io::Result<Vec<String>> {
        let take = |it: &mut Resolved| (it.addresses.clone(), it.refresh.take());
        let (mut addresses, mut refresh) =
            lock(&self.resolved).get_mut(name).map(take).unwrap_or_default();
        if let Some(found) = refresh.as_mut().and_then(|lookup| lookup.now_or_never()) {
            // This result may be old by now, so another lookup follows.
            (addresses, refresh) = (found.unwrap_or(addresses), None);
        }
        let lookup = refresh.unwrap_or_else(|| {
            let (runtime, net, name) = (self.runtime.clone(), self.net.clone(), name.to_owned());
            Box::pin(async move { within(&*runtime, LOOKUP_TIMEOUT, net.lookup(&name)).await })
        });
        let (addresses, refresh) = if addresses.is_empty() {
            (lookup.await?, None)
        } else {
            match select(lookup, self.runtime.timer(self.runtime.now() + MAX_LOOKUP_DELAY)).await {
                Either::Left((found, _)) => (found?, None),
                Either::Right(((), lookup)) => (addresses, Some(lookup)),
            }
        };
        let mut resolved = lock(&self.resolved);
        if resolved.len() >= MAX_PREFERRED && !resolved.contains_key(name) {
            resolved.pop_first();
        }
        resolved.insert(name.to_owned(), Resolved { addresses: addresses.clone(), refresh });
        Ok(addresses)
    }

    fn preferred(&self, name: &str) -> Option<String> {
        let now = self.runtime.now();
        let preferred = lock(&self.preferred).get(name).cloned();
        preferred.filter(|(_, end)| now < *end).map(|(address, _)| address)
    }

    fn prefer(&self, name: &str, addresses: &[String], next: usize) {
        let mut preferred = lock(&self.preferred);
        if addresses.len() < 2 {
            preferred.remove(name);
            return;
        }
        if preferred.len() >= MAX_PREFERRED && !preferred.contains_key(name) {
            // The next connection to this name may take longer.
            preferred.pop_first();
        }
        let end = self.runtime.now() + PREFERRED_FOR;
        preferred.insert(name.to_owned(), (addresses[next].clone(), end));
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
    let (sender, found) = oneshot::channel();
    let name = address.to_owned();
    // Dropping the future does not stop the work.
    drop(runtime.spawn_blocking(Box::new(move || {
        let found = name.to_socket_addrs();
        // The receiver is dropped if the caller has stopped waiting.
        let _ = sender.send(found.map(|all| all.map(|one| one.to_string()).collect()));
    })));
    found.await.map_err(io::Error::other)?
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
    Ok(Race::new(net, net, &addresses, limit).run().await?.1)
}

/// Begins with the preferred address, or else the first one, and alternates between IPv6 and IPv4.
/// If one of them does not work, this costs only one delay.
fn in_order(mut addresses: Vec<String>, preferred: Option<String>) -> io::Result<Vec<String>> {
    let at = preferred.and_then(|preferred| addresses.iter().position(|one| *one == preferred));
    if let Some(at) = at {
        addresses[..=at].rotate_right(1);
    }
    let is_ipv6 = |address: &str| address.starts_with('[');
    let Some(first) = addresses.first().map(|first| is_ipv6(first)) else {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    };
    let (same, other): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| is_ipv6(address) == first);
    let (mut same, mut other) = (same.into_iter(), other.into_iter());
    let mut ordered = Vec::new();
    loop {
        let next = [same.next(), other.next()];
        if next == [None, None] {
            return Ok(ordered);
        }
        ordered.extend(next.into_iter().flatten());
    }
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
        let (pending, failures) = (Vec::new(), Vec::new());
        Self { runtime, net, addresses, limit, begun: 0, pending, delay: None, failures }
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

    fn begin(&mut self) {
        let connecting = self.net.connect(&self.addresses[self.begun]);
        let attempt: BoxFuture<'a, _> = Box::pin(within(self.runtime, self.limit, connecting));
        self.pending.push((self.begun, attempt));
        self.begun += 1;
        let has_more = self.begun < self.addresses.len();
        self.delay = has_more.then(|| self.runtime.timer(self.runtime.now() + ATTEMPT_DELAY));
    }

    fn poll_delay(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.delay.as_mut().map_or(Poll::Ready(()), |delay| delay.as_mut().poll(cx))
    }

    /// Returns the first connection, or an error that would also affect the other addresses.
    fn poll_pending(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<(usize, BoxStream)>> {
        let mut index = 0;
        while let Some((at, attempt)) = self.pending.get_mut(index) {
            let at = *at;
            match attempt.as_mut().poll(cx) {
                Poll::Pending => index += 1,
                Poll::Ready(Ok(stream)) => return Poll::Ready(Ok((at, stream))),
                Poll::Ready(Err(error)) if is_out_of_files(&error) => {
                    return Poll::Ready(Err(error));
                }
                Poll::Ready(Err(error)) => {
                    drop(self.pending.remove(index));
                    self.failures.push((at, error));
                    // Do not wait before the next attempt.
                    self.delay = None;
                }
            }
        }
        Poll::Pending
    }

    fn failure(&mut self) -> io::Error {
        let reason = |(at, error): &(usize, io::Error)| format!("{}: {error}", self.addresses[*at]);
        let reasons: Vec<String> = self.failures.iter().map(reason).collect();
        let (_, last) = self.failures.pop().expect("each attempt has failed");
        match &*reasons {
            [_] => last,
            all => io::Error::new(last.kind(), all.join(", ")),
        }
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
