//! A proxy between two servers that injects faults.

use std::sync::{Arc, Mutex};

use futures::future::{AbortHandle, Abortable, join};
use futures::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use kontiki::runtime::{BoxStream, Listener, Net, Runtime};

use super::TransportFixture;
use crate::{Required as _, Violation, lock};

/// Forwards connections to a server until it is dropped.
pub(super) struct Proxy {
    pub(super) address: String,
    state: Arc<Mutex<State>>,
    /// Stops accepting connections.
    accepting: AbortHandle,
}

struct State {
    upstream: String,
    fault: Fault,
    /// The number of connections so far.
    connections: usize,
    /// Closes each connection.
    open: Vec<AbortHandle>,
}

/// A fault of new connections. Positions are byte offsets from the start of the connection, in the
/// direction from the dialer to the server unless stated otherwise.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fault {
    /// Closes the connection at this position.
    Cut(usize),
    /// Flips a bit of the byte at this position.
    Flip(usize, u8),
    /// Flips a bit in the opposite direction.
    FlipBack(usize, u8),
    None,
    /// Stops forwarding data in both directions at this position.
    Stall(usize),
}

impl Proxy {
    /// Starts a proxy that forwards its connections to the address `upstream`.
    pub(super) async fn new(
        fixture: &Arc<dyn TransportFixture>,
        net: Arc<dyn Net>,
        upstream: &str,
    ) -> Result<Self, Violation> {
        let listener =
            net.listen(&fixture.listen_address()).await.required("listening of the test")?;
        let address = listener.local_address().required("`local_address`")?;
        let state = Arc::new(Mutex::new(State {
            upstream: upstream.to_owned(),
            fault: Fault::None,
            connections: 0,
            open: Vec::new(),
        }));

        let (accepting, registration) = AbortHandle::new_pair();
        let runtime = fixture.runtime();
        let task = accept(Arc::clone(&runtime), net, listener, Arc::clone(&state));
        let task = Abortable::new(task, registration);
        runtime.spawn(Box::pin(async move {
            // Aborted when the proxy is dropped.
            let _ = task.await;
        }));
        Ok(Self { address, state, accepting })
    }

    pub(super) fn set(&self, fault: Fault) {
        lock(&self.state).fault = fault;
    }

    /// Forwards new connections to another server.
    pub(super) fn set_upstream(&self, upstream: &str) {
        upstream.clone_into(&mut lock(&self.state).upstream);
    }

    /// Closes all connections.
    pub(super) fn close_all(&self) {
        for connection in lock(&self.state).open.drain(..) {
            connection.abort();
        }
    }

    pub(super) fn connections(&self) -> usize {
        lock(&self.state).connections
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accepting.abort();
        self.close_all();
    }
}

/// Accepts connections, and spawns a task for each that forwards it with the current fault.
async fn accept(
    runtime: Arc<dyn Runtime>,
    net: Arc<dyn Net>,
    mut listener: Box<dyn Listener>,
    state: Arc<Mutex<State>>,
) {
    while let Ok((near, _)) = listener.accept().await {
        let (connection, registration) = AbortHandle::new_pair();
        let (upstream, fault) = {
            let mut state = lock(&state);
            state.connections += 1;
            state.open.push(connection);
            (state.upstream.clone(), state.fault)
        };

        let net = Arc::clone(&net);
        let near = listener.handshake(near);
        let task = async move {
            // Closes the connection if the server is unreachable.
            if let (Ok(near), Ok(far)) = join(near, net.dial(&upstream)).await {
                forward_connection(near, far, fault).await;
            }
        };
        let task = Abortable::new(task, registration);
        runtime.spawn(Box::pin(async move {
            let _ = task.await;
        }));
    }
}

async fn forward_connection(near: BoxStream, far: BoxStream, fault: Fault) {
    let stalled = Mutex::new(false);
    let (near_reads, near_writes) = near.split();
    let (far_reads, far_writes) = far.split();

    let to_server = forward(near_reads, far_writes, fault, &stalled);
    let fault_back = match fault {
        Fault::FlipBack(position, bit) => Fault::Flip(position, bit),
        _ => Fault::None,
    };
    let to_dialer = forward(far_reads, near_writes, fault_back, &stalled);

    match fault {
        // The end of one direction closes both.
        Fault::Cut(_) => {
            drop(futures::future::select(Box::pin(to_server), Box::pin(to_dialer)).await)
        }
        _ => drop(join(to_server, to_dialer).await),
    }
}

/// Forwards one direction of a connection until it ends, and injects `fault`. Both directions share
/// `stalled`, so that they stall together.
async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    fault: Fault,
    stalled: &Mutex<bool>,
) {
    let mut forwarded = 0;
    let mut chunk = vec![0; 16 << 10];
    loop {
        // Never read beyond the position at which the connection is cut or stalls.
        let len = match fault {
            Fault::Cut(position) | Fault::Stall(position) => {
                (position - forwarded).min(chunk.len())
            }
            Fault::Flip(..) | Fault::FlipBack(..) | Fault::None => chunk.len(),
        };
        let has_reached_fault = len == 0;
        if has_reached_fault {
            if let Fault::Stall(_) = fault {
                *lock(stalled) = true;
                std::future::pending::<()>().await;
            }
            // The fault is a cut: the caller now drops both directions.
            return;
        }

        let read = match from.read(&mut chunk[..len]).await {
            Ok(0) | Err(_) => break,
            Ok(read) => read,
        };
        // If the other direction has stalled, keep the connection open but forward nothing.
        if *lock(stalled) {
            std::future::pending::<()>().await;
        }

        if let Fault::Flip(position, bit) = fault
            && (forwarded..forwarded + read).contains(&position)
        {
            chunk[position - forwarded] ^= 1 << bit;
        }
        forwarded += read;
        if to.write_all(&chunk[..read]).await.is_err() || to.flush().await.is_err() {
            break;
        }
    }

    // Also forward the end of the data. An error means that the receiver has closed the connection.
    let _ = to.close().await;
}
