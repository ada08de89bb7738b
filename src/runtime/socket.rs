//! Socket options for TCP connections, used by all runtime adapters.

use std::io;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// Disables the delay of small writes, and makes the system detect that a peer is unreachable, on
/// idle and on busy connections.
pub(super) fn tune(socket: SockRef<'_>) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    let keep_alive = TcpKeepalive::new().with_time(KEEP_ALIVE_IDLE);
    #[cfg(any(target_os = "linux", target_vendor = "apple", windows))]
    let keep_alive = keep_alive.with_interval(KEEP_ALIVE_INTERVAL);
    socket.set_tcp_keepalive(&keep_alive)
}

/// Lets more connections wait for a listener. With the usual 128, a pool of clients that connects
/// at once makes the system drop further attempts, including those of probes.
pub(super) fn lengthen_queue(listener: SockRef<'_>) {
    // If the system keeps the first length, the listener still works.
    let _ = listener.listen(ACCEPT_QUEUE);
}

/// Limits the time for which sent data may stay unacknowledged, on systems that support this.
///
/// Linux also closes a connection after this time if the peer has a full buffer and does not read.
pub(super) fn set_max_unacknowledged(socket: SockRef<'_>, limit: Duration) {
    // If the option cannot be set, the connection still works.
    #[cfg(any(target_os = "android", target_os = "linux"))]
    let _ = socket.set_tcp_user_timeout(Some(limit));
    #[cfg(not(any(target_os = "android", target_os = "linux")))]
    let _ = (socket, limit);
}

/// The number of connections that may wait until they are accepted.
const ACCEPT_QUEUE: i32 = 1_024;

/// The idle time after which the system checks whether the peer is reachable.
const KEEP_ALIVE_IDLE: Duration = Duration::from_secs(15);

/// The interval between these checks.
#[cfg(any(target_os = "linux", target_vendor = "apple", windows))]
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn tuned_socket_has_nodelay_and_keepalive() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        tune(SockRef::from(&stream)).unwrap();
        let socket = SockRef::from(&stream);
        assert!(socket.tcp_nodelay().unwrap());
        assert!(socket.keepalive().unwrap());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn pool_can_connect_before_anything_is_accepted() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        lengthen_queue(SockRef::from(&listener));

        // A connection keeps its place in the queue after its client has closed it.
        let address = listener.local_addr().unwrap();
        for _ in 0..300 {
            TcpStream::connect_timeout(&address, Duration::from_secs(60)).unwrap();
        }
    }

    /// Such a limit would also end a download whose reader pauses.
    #[cfg(any(target_os = "android", target_os = "linux"))]
    #[test]
    fn unacknowledged_data_is_limited_only_on_request() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let socket = SockRef::from(&stream);
        let limit = || socket.tcp_user_timeout().unwrap().unwrap_or_default();
        tune(SockRef::from(&stream)).unwrap();
        assert_eq!(limit(), Duration::ZERO);
        set_max_unacknowledged(SockRef::from(&stream), Duration::from_secs(60));
        assert_eq!(limit(), Duration::from_secs(60));
    }
}
