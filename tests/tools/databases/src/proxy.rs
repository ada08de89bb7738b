//! Forwards the connections to a server, and cuts them.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

#[derive(Default)]
pub(crate) struct Proxy {
    /// The number of bytes that all connections have forwarded.
    pub(crate) bytes: AtomicU64,
    /// A connection is cut when it has forwarded this many bytes, as long as `cuts_left` is not 0.
    pub(crate) cut_after: AtomicU64,
    pub(crate) cuts_left: AtomicU64,
}

impl Proxy {
    /// Returns a proxy for the address `to`, and its own address.
    pub(crate) fn start(to: String) -> io::Result<(Arc<Self>, String)> {
        let (proxy, listener) = (Arc::<Self>::default(), TcpListener::bind("127.0.0.1:0")?);
        let (shared, address) = (Arc::clone(&proxy), listener.local_addr()?.to_string());
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // The server may be down.
                let Ok(server) = TcpStream::connect(&to) else { continue };
                let (client, server) = (Arc::new(client), Arc::new(server));
                for (from, to) in [(client.clone(), server.clone()), (server, client)] {
                    let proxy = Arc::clone(&shared);
                    thread::spawn(move || {
                        let _ = proxy.forward(&from, &to);
                        let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
                    });
                }
            }
        });
        Ok((proxy, address))
    }

    fn forward(&self, mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
        to.set_nodelay(true)?;
        let (mut buffer, mut total, order) = (vec![0; 64 << 10], 0, Ordering::Relaxed);
        loop {
            let len = from.read(&mut buffer)?;
            total += len as u64;
            let is_cut = total > self.cut_after.load(order)
                && self.cuts_left.try_update(order, order, |left| left.checked_sub(1)).is_ok();
            if len == 0 || is_cut {
                return Ok(());
            }
            to.write_all(&buffer[..len])?;
            self.bytes.fetch_add(len as u64, order);
        }
    }
}
