//! Sessions: how they begin, and that nothing remains of them.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join;
use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::http::{Body, Handler as _, Server, ServerConfig};
use kontiki::runtime::sim::{Sim, SimProcess};
use kontiki::runtime::{BoxStream, Connector, Listener as _, Net as _, Runtime as _, Smol};
use kontiki::transport::Bind as _;

use crate::Http;
use crate::client::HttpNet;
use crate::protocol::Secret;
use crate::server::{Peers, Sessions};

#[test]
fn plain_http_beyond_loopback_needs_a_decision() {
    let bind = |http: Http| {
        let runtime = Arc::new(Smol::new());
        // The transport opens no socket of its own, so the binding never waits.
        let bound = Box::new(http).bind(runtime.clone(), runtime).now_or_never();
        bound.expect("nothing is awaited").map_err(|error| error.source.to_string())
    };
    let at = |address| Http::new("a secret of the servers").advertise(address);

    let error = bind(at("192.0.2.1:80")).err().unwrap();
    assert!(error.contains("`https` or `trust_network`"), "{error}");
    assert!(bind(at("192.0.2.1:80").trust_network()).is_ok());

    let local = bind(at("127.0.0.1:80")).unwrap();
    assert!(local.transport.check("127.0.0.1:81", 0).is_ok());
    assert!(local.transport.check("192.0.2.2:80", 0).is_err());
}

#[test]
fn lost_address_and_slow_lookup_only_delay_a_session() {
    let sim = Sim::new(1);
    sim.set_addresses("db-1", &["[2001:db8::1]", "10.0.0.1"]);
    sim.lose_packets_to("[2001:db8::1]", true);
    sim.set_lookup_time(Duration::from_millis(3_500));
    let (server, client) = (sim.process(1), sim.process(2));
    let run = async move {
        let settings = Http::new("a secret of the servers");
        let sessions = Arc::clone(&settings.sessions);
        let (handler, config) = (Arc::new(Peers(Arc::clone(&sessions))), ServerConfig::default());
        let http = Server::bind(server.clone(), server.clone(), "db-1:80", handler, config);
        let _http = http.await.unwrap();
        let net = |process: &Arc<SimProcess>| HttpNet {
            runtime: process.clone(),
            net: process.clone(),
            settings: settings.clone(),
        };
        let mut listener = net(&server).listen("db-1:80").await.unwrap();
        let connector = Connector::new(client.clone(), Arc::new(net(&client)));
        let handshake = |mut stream: BoxStream| async move {
            stream.write_all(b"x").await?;
            Ok(stream)
        };
        let limit = Duration::from_secs(3);
        let dialing = connector.connect("db-1:80", limit, handshake);
        let (dialed, accepted) = join(dialing, listener.accept()).await;
        let (_open, (mut accepted, _)) = (dialed.unwrap(), accepted.unwrap());
        accepted.read_exact(&mut [0]).await.unwrap();
    };
    sim.run_until(Duration::from_secs(4), run).unwrap();
}

#[test]
fn ended_sessions_leave_nothing() {
    let sim = Sim::new(1);
    let (server, client, simulation) = (sim.process(1), sim.process(2), sim.clone());
    let run = async move {
        let settings = Http::new("a secret of the servers");
        let sessions = Arc::clone(&settings.sessions);
        let (handler, config) = (Arc::new(Peers(Arc::clone(&sessions))), ServerConfig::default());
        let http = Server::bind(server.clone(), server.clone(), "db-1:80", handler, config);
        let _http = http.await.unwrap();
        let mut listener = sessions.listen(server.clone(), "db-1:80".to_owned());
        let net = HttpNet { runtime: client.clone(), net: client.clone(), settings };
        let usage = || [1, 2].map(|n| (simulation.tasks(n), simulation.descriptors(n)));
        let before = usage();
        for round in 0..30 {
            let mut dialed = net.dial("db-1:80").await.unwrap();
            let (mut accepted, _) = listener.accept().await.unwrap();
            dialed.write_all(b"x").await.unwrap();
            accepted.read_exact(&mut [0]).await.unwrap();
            match round % 3 {
                // The server ends the session.
                0 => drop(accepted),
                // The client ends it during a request.
                1 => {
                    drop(dialed);
                    let _ = accepted.read_to_end(&mut Vec::new()).await;
                }
                // The client is silent until the session expires.
                _ => drop(accepted.read_to_end(&mut Vec::new()).await.unwrap_err()),
            }
        }
        client.timer(client.now() + Duration::from_secs(10)).await;
        assert_eq!((sessions.len(), usage()), (0, before));
    };
    sim.run_until(Duration::from_secs(3_600), run).unwrap();
}

#[test]
fn sessions_that_wait_for_the_transport_are_limited() {
    let sim = Sim::new(1);
    let process = sim.process(1);
    let run = async move {
        let secret = Secret::new(b"a secret of the servers");
        let sessions = Arc::new(Sessions::new(secret.clone()));
        let listener = sessions.listen(process, "db-1:80".to_owned());
        let peers = Peers(Arc::clone(&sessions));
        let open = async |nonce: u8| {
            let request = http::Request::post("/raft").body(Body::from(secret.open([nonce; 16])));
            peers.handle(request.unwrap()).await.status()
        };
        for nonce in 0..100 {
            assert_eq!(open(nonce).await, if nonce <= 64 { 200 } else { 503 });
        }
        assert_eq!(sessions.len(), 65);
        drop(listener);
        assert_eq!((open(100).await.as_u16(), sessions.len()), (503, 0));
    };
    sim.run_until(Duration::from_secs(1), run).unwrap();
}
