//! Limits the connections of a server.
//!
//! Requests may wait for minutes, so clients can occupy all ordinary connections. Further ones
//! belong to the reserve, in which the header of each request decides whether it is handled.
//! Headers are not authenticated, so the reserve can be filled, too. The purpose that has the most
//! connections then loses one.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::ServerConfig;
use super::request_clock::RequestClock;

/// The open connections, by number. The task of a connection closes it when it is missing here.
#[derive(Default)]
pub(super) struct Connections {
    config: ServerConfig,
    ordinary: BTreeMap<u64, Connection>,
    /// The number of ordinary connections of each client.
    clients: BTreeMap<String, usize>,
    reserve: BTreeMap<u64, Connection>,
}

struct Connection {
    client: String,
    clock: RequestClock,
    /// The purpose of the last request.
    purpose: Purpose,
    opened_at: Instant,
    has_had_request: bool,
}

impl Connection {
    /// Returns `false` if the connection is idle between two requests.
    fn is_in_use(&self) -> bool {
        !self.has_had_request || self.clock.idle_since().is_none()
    }
}

/// The purpose of a request.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Purpose {
    /// A request of the HTTP transport, on a connection on which one has succeeded.
    KnownServer,
    /// A request of the HTTP transport, whose sender may not know the secret.
    NewServer,
    /// A request that changes nothing and may wait, or no request yet.
    Other,
    /// A request for the reserved path with this position in the list.
    ReservedPath(usize),
    /// A request that may change something.
    Write,
}

/// The pool to which a connection was admitted.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Admitted {
    pub(super) is_reserved: bool,
    /// The connection that was removed to make room. The caller must wake its task.
    pub(super) evicted: Option<u64>,
}

impl Connections {
    pub(super) fn new(config: ServerConfig) -> Self {
        Self { config, ..Self::default() }
    }

    /// Adds a connection. Returns `None` if there is no room.
    pub(super) fn open(
        &mut self,
        number: u64,
        client: String,
        clock: RequestClock,
    ) -> Option<Admitted> {
        let now = clock.now();
        let connection = Connection {
            client,
            clock,
            purpose: Purpose::Other,
            opened_at: now,
            has_had_request: false,
        };
        if let Some(admitted) = self.make_room(&connection.client, now) {
            self.add_ordinary(number, connection);
            return Some(admitted);
        }

        // There is no room for an ordinary connection, so use the reserve.
        let mut evicted = None;
        if self.reserve.len() >= self.config.max_reserved_connections {
            let least_needed = self.least_needed()?;
            self.close(least_needed);
            evicted = Some(least_needed);
        }
        self.reserve.insert(number, connection);
        Some(Admitted { is_reserved: true, evicted })
    }

    /// Admits a request whose header has arrived on the connection `number`. Returns `None` if the
    /// request must be rejected.
    ///
    /// Each connection counts against one of two pools: the ordinary connections, which clients can
    /// fill, or the reserve, which keeps room for other servers, health checks and operators. The
    /// purpose of a request can move its connection to the other pool.
    pub(super) fn begin(&mut self, number: u64, purpose: Purpose) -> Option<Admitted> {
        // The connection is missing if it was evicted just before the request arrived.
        let connection = self.connection_mut(number)?;
        connection.clock.begin_handling();
        connection.has_had_request = true;

        // Each request of a server arrives as `NewServer`, that is, not yet authenticated. That
        // must not downgrade a connection on which an earlier request was authenticated.
        let stays_known =
            connection.purpose == Purpose::KnownServer && purpose == Purpose::NewServer;
        if !stays_known {
            connection.purpose = purpose;
        }

        let is_reserved = self.reserve.contains_key(&number);
        let reserve_has_room = self.reserve.len() < self.config.max_reserved_connections;
        match purpose {
            Purpose::Other | Purpose::Write if is_reserved => self.leave_reserve(number),
            Purpose::NewServer | Purpose::ReservedPath(_) if !is_reserved && reserve_has_room => {
                // Move to the reserve: an ordinary connection that is idle between two requests can
                // be evicted for a client.
                let connection = self.remove_ordinary(number)?;
                self.reserve.insert(number, connection);
                Some(Admitted { is_reserved: true, evicted: None })
            }
            _ => Some(Admitted { is_reserved, evicted: None }),
        }
    }

    /// Records that the HTTP transport has accepted a request of this connection.
    pub(super) fn confirm_server(&mut self, number: u64) {
        if let Some(connection) = self.connection_mut(number) {
            connection.purpose = Purpose::KnownServer;
        }
    }

    pub(super) fn close(&mut self, number: u64) {
        self.remove_ordinary(number);
        self.reserve.remove(&number);
    }

    /// Returns the earliest time for the next connection, if it may replace one of the reserve.
    ///
    /// Without this delay, a burst would replace connections before their requests are read. Probes
    /// would fail, and clients would get a reset instead of their refusal.
    pub(super) fn next_opening(&self) -> Option<Instant> {
        if self.reserve.len() < self.config.max_reserved_connections {
            return None;
        }
        let replaced = self.reserve.get(&self.least_needed()?)?;
        Some(replaced.opened_at + MIN_RESERVE_TIME)
    }

    pub(super) fn contains(&self, number: u64) -> bool {
        self.ordinary.contains_key(&number) || self.reserve.contains_key(&number)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ordinary.is_empty() && self.clients.is_empty() && self.reserve.is_empty()
    }

    /// Turns a connection of the reserve into an ordinary one, for the request of a client. If
    /// there is no room, a write may stay in the reserve. Returns `None` if the request must be
    /// rejected.
    fn leave_reserve(&mut self, number: u64) -> Option<Admitted> {
        let mut connection = self.reserve.remove(&number)?;
        if let Some(admitted) = self.make_room(&connection.client, connection.clock.now()) {
            self.add_ordinary(number, connection);
            return Some(admitted);
        }

        // Some writes may stay, so that long polls cannot block the change for which they wait.
        let writes = self.reserve.values().filter(|other| other.purpose == Purpose::Write).count();
        let may_stay = connection.purpose == Purpose::Write
            && writes < self.config.max_reserved_connections / WRITE_SHARE;
        if !may_stay {
            connection.purpose = Purpose::Other;
        }
        self.reserve.insert(number, connection);
        may_stay.then_some(Admitted { is_reserved: true, evicted: None })
    }

    /// Makes room for an ordinary connection of `client`, if necessary by removing the one that is
    /// idle for the longest time. Returns `None` if no connection can be removed.
    fn make_room(&mut self, client: &str, now: Instant) -> Option<Admitted> {
        let client_connections = self.clients.get(client).copied().unwrap_or(0);
        let client_is_at_limit = client_connections >= self.config.max_connections_per_client;
        if !client_is_at_limit && self.ordinary.len() < self.config.max_connections {
            return Some(Admitted { is_reserved: false, evicted: None });
        }

        // A client at its limit can only replace one of its own connections.
        let (_, evicted) = self
            .ordinary
            .iter()
            .filter(|(_, connection)| !client_is_at_limit || connection.client == client)
            .filter_map(|(number, connection)| Some((connection.clock.idle_since()?, *number)))
            .filter(|(idle_since, _)| now >= *idle_since + MIN_IDLE_TIME)
            .min()?;
        self.remove_ordinary(evicted);
        Some(Admitted { is_reserved: false, evicted: Some(evicted) })
    }

    /// Selects the connection of the reserve that a new one replaces.
    fn least_needed(&self) -> Option<u64> {
        // Writes are never interrupted, and have their own limit.
        let mut counts: BTreeMap<Purpose, usize> = BTreeMap::new();
        for connection in self.reserve.values() {
            if connection.purpose != Purpose::Write {
                *counts.entry(connection.purpose).or_default() += 1;
            }
        }

        // The purpose with the most connections loses one, but known servers come last.
        let (purpose, _) = counts
            .into_iter()
            .max_by_key(|&(purpose, count)| (purpose != Purpose::KnownServer, count))?;

        // Prefer a connection that is idle between two requests, or else take the oldest.
        self.reserve
            .iter()
            .filter(|(_, connection)| connection.purpose == purpose)
            .min_by_key(|(_, connection)| connection.is_in_use())
            .map(|(number, _)| *number)
    }

    fn connection_mut(&mut self, number: u64) -> Option<&mut Connection> {
        self.ordinary.get_mut(&number).or_else(|| self.reserve.get_mut(&number))
    }

    fn add_ordinary(&mut self, number: u64, connection: Connection) {
        *self.clients.entry(connection.client.clone()).or_default() += 1;
        self.ordinary.insert(number, connection);
    }

    fn remove_ordinary(&mut self, number: u64) -> Option<Connection> {
        let connection = self.ordinary.remove(&number)?;
        let count = self.clients.get_mut(&connection.client).expect("each connection is counted");
        *count -= 1;
        if *count == 0 {
            self.clients.remove(&connection.client);
        }
        Some(connection)
    }
}

/// The time for which an ordinary connection must be idle before another one can replace it. The
/// next request of a busy client may be on its way, and would end without a known outcome.
/// Under overload, clients and this server can both be several seconds late.
const MIN_IDLE_TIME: Duration = Duration::from_secs(10);
/// The time for which a new connection keeps its place in the reserve. It must be short, because
/// probes wait in the same queue of the listener as a flood of silent connections.
const MIN_RESERVE_TIME: Duration = Duration::from_millis(10);
/// Writes use at most the reserve divided by this number.
const WRITE_SHARE: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::sim::Sim;

    /// Returns a table with room for one connection, which is idle.
    fn full(sim: &Sim) -> Connections {
        let limits = ServerConfig {
            max_connections: 1,
            max_connections_per_client: 1,
            max_reserved_connections: 0,
            ..ServerConfig::default()
        };
        let mut connections = Connections::new(limits);
        open(sim, &mut connections, 1).unwrap();
        sim.run_for(MIN_IDLE_TIME * 2);
        connections
    }

    fn open(sim: &Sim, connections: &mut Connections, number: u64) -> Option<Admitted> {
        connections.open(number, "a".to_owned(), RequestClock::new(sim.process(1)))
    }

    /// The accepting task and that of the idle connection may run on different threads.
    #[test]
    fn request_and_eviction_exclude_each_other() {
        let sim = Sim::new(1);
        let mut connections = full(&sim);
        assert_eq!(open(&sim, &mut connections, 2).unwrap().evicted, Some(1));
        assert_eq!(connections.begin(1, Purpose::Other), None);
        assert!(!connections.contains(1));

        let mut connections = full(&sim);
        assert!(connections.begin(1, Purpose::Other).is_some());
        assert_eq!(open(&sim, &mut connections, 2), None);
    }

    #[test]
    fn servers_are_replaced_last() {
        let sim = Sim::new(1);
        let limits = ServerConfig {
            max_connections: 0,
            max_connections_per_client: 0,
            max_reserved_connections: 3,
            ..ServerConfig::default()
        };
        let mut connections = Connections::new(limits);
        (1..=3).for_each(|number| _ = open(&sim, &mut connections, number));
        (1..=2).for_each(|number| connections.confirm_server(number));
        assert_eq!(open(&sim, &mut connections, 4).unwrap().evicted, Some(3));
    }

    #[test]
    fn any_sequence_keeps_limits_and_leaves_nothing() {
        let (sim, mut rng) = (Sim::new(1), fastrand::Rng::with_seed(1));
        let limits = ServerConfig {
            max_connections: 5,
            max_connections_per_client: 3,
            max_reserved_connections: 4,
            ..ServerConfig::default()
        };
        let mut connections = Connections::new(limits);
        let purposes =
            [Purpose::NewServer, Purpose::Other, Purpose::ReservedPath(0), Purpose::Write];
        for number in 20..5_000 {
            let client = rng.u8(..3).to_string();
            connections.open(number, client, RequestClock::new(sim.process(1))).unwrap();
            connections.begin(number - rng.u64(..5), purposes[rng.usize(..4)]);
            connections.close(number - rng.u64(..20));
            sim.run_for(Duration::from_secs(4));
            assert!(connections.ordinary.len() <= 5 && connections.reserve.len() <= 4);
            assert!(connections.clients.values().all(|count| (1..=3).contains(count)));
        }
        (0..5_000).for_each(|number| connections.close(number));
        assert!(connections.is_empty());
    }
}
