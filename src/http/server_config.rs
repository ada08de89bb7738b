//! The settings of the HTTP server.

use std::time::Duration;

/// Limits of a [`Server`](super::Server).
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::exhaustive_structs, reason = "users set fields with the update syntax")]
pub struct ServerConfig {
    /// Maximum number of open connections, without the reserve. A further connection replaces the
    /// one that is idle for the longest time. If none has been idle for 10 seconds, it belongs to
    /// the [reserve](Self::max_reserved_connections). Defaults to 608.
    ///
    /// Each long poll and each stream occupies a connection. Together with the connections to other
    /// servers, the default stays below the usual limit of 1,024 file descriptors.
    pub max_connections: usize,
    /// Maximum number of open connections from one address, without the reserve. A further
    /// connection replaces an idle one from this address, or belongs to the reserve. Defaults to
    /// 512, which leaves 96 for other addresses.
    ///
    /// A load balancer or another proxy counts as one client, although it has the connections of
    /// many. Change both limits together: a flood from one address leaves only their difference
    /// to other clients.
    pub max_connections_per_client: usize,
    /// Maximum number of further connections, from any address, which waiting clients cannot
    /// occupy. Defaults to 64. Set at least twice the number of connections of other servers. With
    /// 0, a connection above the other limits gets status 429 at once.
    ///
    /// They serve the HTTP transport and [`reserved_paths`](Self::reserved_paths). A quarter also
    /// serves methods that change something, such as `PUT`. Other requests get status 429 and have
    /// no effect. So does a connection whose first header takes more than 5 seconds. Writes that
    /// wait, for example for a lock, can occupy this quarter: reserve the path that releases it.
    ///
    /// If the reserve is full, a new connection replaces one of the path that has the most, even
    /// during a request. Slow backups therefore do not affect probes. Connections of other servers
    /// are replaced last. A rejected client that is still sending when its connection is replaced
    /// may see a reset instead of the response.
    pub max_reserved_connections: usize,
    /// The paths of probes and operators, which may use the
    /// [reserve](Self::max_reserved_connections). One that ends with `/` includes all paths that
    /// begin with it. The first match counts.
    ///
    /// Defaults to `/health`, `/healthz`, `/live`, `/livez`, `/metrics`, `/ready`, `/readyz`, and
    /// the paths of the operator API. The HTTP transport needs no entry.
    pub reserved_paths: &'static [&'static str],
    /// Maximum size of the header of a request in bytes. Larger headers, or more than 100 header
    /// fields, get status 431. Defaults to 128 KiB. The minimum is 8 KiB.
    pub max_header_bytes: usize,
    /// Maximum time for receiving the header of a request, from its first byte. Defaults to 10
    /// seconds. [`Server::idle_timeout`](super::Server::idle_timeout) limits the time before.
    pub header_timeout: Duration,
    /// Maximum time without progress while the server receives a request body or sends a response.
    /// Each transferred byte restores a part of this time, so the client needs an average rate of
    /// at least 1 KiB/s. Defaults to 30 seconds.
    pub stall_timeout: Duration,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            max_connections: 608,
            max_connections_per_client: 512,
            max_reserved_connections: 64,
            reserved_paths: &RESERVED_PATHS,
            max_header_bytes: 128 << 10,
            header_timeout: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(30),
        }
    }
}

/// The default of [`ServerConfig::reserved_paths`]. Backups are slow, so they count separately.
const RESERVED_PATHS: [&str; 14] = [
    "/health",
    "/healthz",
    "/live",
    "/livez",
    "/metrics",
    "/ready",
    "/readyz",
    "/ui/raft",
    "/v1/agent/",
    "/v1/kontiki/",
    "/v1/metrics",
    "/v1/operator/snapshot",
    "/v1/operator/",
    "/v1/status/",
];
