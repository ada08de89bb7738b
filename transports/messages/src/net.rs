//! Connections that consist of messages.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::channel::{mpsc, oneshot};
use futures::future::{self, RemoteHandle};
use futures::{FutureExt as _, StreamExt as _};
use kontiki::runtime::{BoxFuture, BoxStream, Listener, Net, Runtime};
use kontiki_transport_tcp::supervise;

use crate::connection::{Connection, MessageStream};
use crate::packet::{HEAD_LEN, Key, Kind, Packet};
use crate::{Carrier, Messages};

pub(crate) struct MessageNet {
    shared: Arc<Shared>,
    carrier_dropped: CarrierDropped,
}

pub(crate) struct Shared {
    pub(crate) runtime: Arc<dyn Runtime>,
    carrier: Arc<OwnedCarrier>,
    /// The address of this server.
    address: String,
    /// The maximum length of the data in one message.
    pub(crate) max_data: usize,
    pub(crate) window_bytes: u64,
    /// The time after which an accepted connection without messages is closed.
    pub(crate) max_silence: Duration,
    connections: Mutex<BTreeMap<Key, Arc<Connection>>>,
}

/// The carrier, which may own a socket.
struct OwnedCarrier {
    inner: Arc<dyn Carrier>,
    /// Is dropped after the carrier.
    _in_use: oneshot::Sender<()>,
}

/// Completes when the transport has dropped its carrier.
type CarrierDropped = future::Shared<oneshot::Receiver<()>>;

impl MessageNet {
    pub(crate) fn new(runtime: Arc<dyn Runtime>, settings: Messages) -> Self {
        let Messages { carrier, address, max_bytes, window_bytes, config, .. } = settings;

        // The end that has opened a connection closes it earlier, if both have the same settings.
        let longest = config.idle_timeout.max(config.stall_timeout).min(LONGEST);
        let max_silence = longest + MARGIN;

        let (_in_use, carrier_dropped) = oneshot::channel();
        let carrier = Arc::new(OwnedCarrier { inner: carrier, _in_use });

        let max_data = max_bytes.saturating_sub(HEAD_LEN + address.len()).max(1);
        let connections = Mutex::default();
        let window_bytes = window_bytes as u64;
        let shared =
            Shared { runtime, carrier, address, max_data, window_bytes, max_silence, connections };
        Self { shared: Arc::new(shared), carrier_dropped: carrier_dropped.shared() }
    }
}

impl fmt::Debug for MessageNet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MessageNet").field("address", &self.shared.address).finish_non_exhaustive()
    }
}

#[async_trait]
impl Net for MessageNet {
    async fn dial(&self, address: &str) -> io::Result<BoxStream> {
        let high = u128::from(self.shared.runtime.random());
        let low = u128::from(self.shared.runtime.random());
        let key = Key { connection: (high << 64) | low, is_dialer: true };

        let stream = self.shared.stream(key, address.into());
        self.shared.send(address, key, Kind::Open, 0, None).await?;
        Ok(Box::new(stream))
    }

    async fn listen(&self, _: &str) -> io::Result<Box<dyn Listener>> {
        let (accepted, connections) = mpsc::channel(MAX_ACCEPTED);
        let (task, receiving) = receive(Arc::clone(&self.shared), accepted).remote_handle();
        self.shared.runtime.spawn(Box::pin(task));

        let address = self.shared.address.clone();
        let carrier_dropped = self.carrier_dropped.clone();
        Ok(Box::new(MessageListener {
            connections,
            address,
            carrier_dropped,
            _receiving: receiving,
        }))
    }
}

/// A new connection with the address of its peer, or an error of the carrier.
type Accepted = io::Result<(BoxStream, String)>;

struct MessageListener {
    connections: mpsc::Receiver<Accepted>,
    address: String,
    carrier_dropped: CarrierDropped,
    /// The task that receives messages ends when this is dropped.
    _receiving: RemoteHandle<()>,
}

#[async_trait]
impl Listener for MessageListener {
    async fn accept(&mut self) -> io::Result<(BoxStream, String)> {
        self.connections.next().await.unwrap_or_else(|| Err(io::ErrorKind::NotConnected.into()))
    }

    fn local_address(&self) -> io::Result<String> {
        Ok(self.address.clone())
    }

    fn closed(&self) -> BoxFuture<'static> {
        Box::pin(self.carrier_dropped.clone().map(drop))
    }
}

/// Passes each received message to its connection.
async fn receive(shared: Arc<Shared>, mut accepted: mpsc::Sender<Accepted>) {
    loop {
        let message = match supervise(async { shared.carrier.inner.receive().await }).await {
            Ok(message) => message,
            Err(error) => {
                // The transport reports the errors of its listener.
                let _ = accepted.try_send(Err(error));
                shared.runtime.timer(shared.runtime.now() + PAUSE).await;
                continue;
            }
        };

        match Packet::decode(message) {
            Some(packet) => dispatch(&shared, packet, &mut accepted),
            None => tracing::debug!("received a message that is not from a server"),
        }
    }
}

/// Accepts the connection that a packet opens, or passes the packet to an existing connection.
fn dispatch(shared: &Arc<Shared>, packet: Packet, accepted: &mut mpsc::Sender<Accepted>) {
    // The packet names the sender's end of the connection, but the table has the local ends.
    let key = packet.key.other_end();

    let opens_connection = packet.kind == Kind::Open && !key.is_dialer;
    if opens_connection && !shared.lock().contains_key(&key) {
        let stream = shared.stream(key, packet.from.as_str().into());
        // If the accept queue is full, the stream is dropped, which closes the connection.
        let _ = accepted.try_send(Ok((Box::new(stream), packet.from)));
        return;
    }

    let connection = shared.lock().get(&key).cloned();
    match connection {
        Some(connection) => connection.handle(packet, shared.window_bytes),
        None if packet.kind == Kind::Data => {
            // The connection is unknown, so tell the peer. A reset has no number and no data.
            let resetting = shared.send(&packet.from, key, Kind::Reset, 0, None);
            shared.runtime.spawn(Box::pin(async move {
                // If the reset is lost, the next data of the peer causes another one.
                let _ = resetting.await;
            }));
        }
        None => {}
    }
}

impl Shared {
    /// Creates one end of a connection.
    fn stream(self: &Arc<Self>, key: Key, peer: Arc<str>) -> MessageStream {
        let connection = Arc::<Connection>::default();
        self.lock().insert(key, Arc::clone(&connection));

        MessageStream {
            shared: Arc::clone(self),
            connection,
            key,
            peer,
            number: 0,
            sending: None,
            closed: false,
            idle_timer: None,
        }
    }

    pub(crate) fn remove(&self, key: Key) {
        self.lock().remove(&key);
    }

    /// Sends a message from the end `key` of a connection.
    pub(crate) fn send(
        &self,
        to: &str,
        key: Key,
        kind: Kind,
        number: u64,
        data: Option<Bytes>,
    ) -> BoxFuture<'static, io::Result<()>> {
        let carrier = Arc::clone(&self.carrier);
        let to = to.to_owned();
        let from = self.address.clone();
        let packet = Packet { kind, key, number, from, data: data.unwrap_or_default() };
        Box::pin(supervise(async move { carrier.inner.send(&to, packet.encode()).await }))
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Arc<Connection>>> {
        // The code under the lock does not panic halfway through a change, so the data stays valid.
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The maximum number of new connections that wait for the transport.
const MAX_ACCEPTED: usize = 64;
/// The pause after an error of the carrier. The transport pauses for less, so no errors pile up.
const PAUSE: Duration = Duration::from_millis(200);
/// Longer durations have the same effect.
const LONGEST: Duration = Duration::from_secs(365 * 24 * 3600);
/// The time that the carrier may need to report that a connection was closed.
const MARGIN: Duration = Duration::from_secs(30);
