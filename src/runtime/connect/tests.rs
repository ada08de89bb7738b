//! Names with several addresses, in virtual time.

use std::future::ready;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::runtime::sim::{Sim, SimProcess};

const LIMIT: Duration = Duration::from_secs(3);

/// Runs `test` with a connector in a simulation. `db-1` has two addresses and listens on port 1.
fn with_connector<F: Future<Output = ()> + Send + 'static>(
    test: impl FnOnce(Sim, Connector) -> F + Send + 'static,
) {
    let sim = Sim::new(1);
    sim.set_addresses("db-1", &["[2001:db8::1]", "10.0.0.1"]);
    serve(&sim.process(1), "db-1:1", b"x");
    let (simulation, client) = (sim.clone(), sim.process(2));
    let run = async move {
        client.timer(client.now() + LIMIT).await;
        test(simulation, Connector::new(client.clone(), client)).await;
    };
    sim.run_until(Duration::from_secs(600), run).unwrap();
}

/// Accepts connections, and sends `greeting` to each.
fn serve(process: &Arc<SimProcess>, address: &'static str, greeting: &'static [u8]) {
    let net = Arc::clone(process);
    process.spawn(Box::pin(async move {
        let mut listener = net.listen(address).await.unwrap();
        while let Ok((mut stream, _)) = listener.accept().await {
            // The client may have closed the connection.
            let _ = stream.write_all(greeting).await;
        }
    }));
}

async fn connect(connector: &Connector, address: &str) -> Result<BoxStream, ConnectError> {
    connector.connect(address, LIMIT, |stream| ready(Ok(stream))).await
}

/// Returns how long it takes to connect, in milliseconds, without the short round trip.
async fn duration(sim: &Sim, connector: &Connector, address: &str) -> u128 {
    let began = sim.elapsed();
    connect(connector, address).await.unwrap();
    (sim.elapsed() - began).as_millis() / 10 * 10
}

fn text(error: &ConnectError) -> String {
    crate::common::error_chain::Chain(error).to_string()
}

#[test]
fn lost_address_delays_only_the_first_connection() {
    with_connector(|sim, connector| async move {
        sim.lose_packets_to("[2001:db8::1]", true);
        assert_eq!(duration(&sim, &connector, "db-1:1").await, 250);
        assert_eq!(duration(&sim, &connector, "db-1:1").await, 0);
        // The other address becomes the only one that works.
        sim.lose_packets_to("[2001:db8::1]", false);
        sim.lose_packets_to("10.0.0.1", true);
        assert_eq!(duration(&sim, &connector, "db-1:1").await, 250);
        assert_eq!(duration(&sim, &connector, "db-1:1").await, 0);
    });
}

#[test]
fn dial_uses_the_address_that_works() {
    with_connector(|sim, _| async move {
        sim.lose_packets_to("[2001:db8::1]", true);
        let began = sim.elapsed();
        sim.process(2).dial("db-1:1").await.unwrap();
        assert_eq!((sim.elapsed() - began).as_millis(), 250);
    });
}

#[test]
fn slow_lookup_only_delays_the_connection() {
    with_connector(|sim, connector| async move {
        sim.set_lookup_time(2 * LIMIT);
        assert_eq!(duration(&sim, &connector, "db-1:1").await, 6_000);
        assert_eq!(
            duration(&sim, &connector, "10.0.0.1:1").await,
            0,
            "there is nothing to look up"
        );
        sim.set_lookup_time(2 * LOOKUP_TIMEOUT);
        let error = connect(&connector, "db-1:2").await.err().unwrap();
        assert_eq!(text(&error), "the lookup of db-1:2 failed: timed out");
    });
}

#[test]
fn known_addresses_are_used_while_a_slow_lookup_refreshes_them() {
    with_connector(|sim, connector| async move {
        serve(&sim.process(3), "new:1", b"y");
        sim.set_lookup_time(2 * LIMIT);
        sim.set_addresses("db", &["10.0.0.1"]);
        assert_eq!(duration(&sim, &connector, "db:1").await, 6_000);
        sim.set_addresses("db", &["new"]);
        assert_eq!(duration(&sim, &connector, "db:1").await, 250);

        connector.runtime.timer(connector.runtime.now() + 2 * LIMIT).await;
        let mut greeting = [0];
        connect(&connector, "db:1").await.unwrap().read_exact(&mut greeting).await.unwrap();
        assert_eq!(&greeting, b"y");
    });
}

#[test]
fn addresses_that_have_never_worked_do_not_replace_a_slow_lookup() {
    with_connector(|sim, connector| async move {
        sim.set_lookup_time(2 * LIMIT);
        sim.set_addresses("db", &["nowhere"]);
        assert!(connect(&connector, "db:1").await.is_err());
        sim.set_addresses("db", &["10.0.0.1"]);
        assert_eq!(duration(&sim, &connector, "db:1").await, 6_000);
    });
}

#[cfg(feature = "http-client")]
#[test]
fn limited_fallback_forgets_the_addresses_of_a_deleted_name() {
    with_connector(|sim, connector| async move {
        let connector = connector.limit_fallback(10 * LIMIT);
        connect(&connector, "db-1:1").await.unwrap();
        sim.fail_lookups(true);
        connect(&connector, "db-1:1").await.unwrap();

        connector.runtime.timer(connector.runtime.now() + 10 * LIMIT).await;
        assert!(connect(&connector, "db-1:1").await.is_err());
    });
}

#[test]
fn last_addresses_replace_each_failed_lookup() {
    with_connector(|sim, connector| async move {
        serve(&sim.process(3), "new:1", b"y");
        sim.set_addresses("db", &["10.0.0.1"]);
        connect(&connector, "db:1").await.unwrap();

        sim.fail_lookups(true);
        sim.set_addresses("db", &["new"]);
        sim.partition(1, 2);
        assert!(matches!(connect(&connector, "db:1").await, Err(ConnectError::Connect { .. })));
        sim.heal();
        connect(&connector, "db:1").await.unwrap();
        assert_eq!(connector.last_used("db:1").unwrap(), "10.0.0.1:1");
        assert!(matches!(connect(&connector, "new:1").await, Err(ConnectError::Lookup { .. })));

        sim.fail_lookups(false);
        connect(&connector, "db:1").await.unwrap();
        assert_eq!(connector.last_used("db:1").unwrap(), "new:1");
    });
}

#[test]
fn refusal_counts_although_another_address_is_lost() {
    with_connector(|sim, connector| async move {
        sim.lose_packets_to("[2001:db8::1]", true);
        let error = connect(&connector, "db-1:2").await.err().unwrap();
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::ConnectionRefused);
    });
}

#[test]
fn address_without_listener_causes_no_delay() {
    with_connector(|sim, connector| async move {
        sim.set_addresses("db", &["nowhere", "nobody", "10.0.0.1"]);
        assert!(duration(&sim, &connector, "db:1").await < 10);
    });
}

#[test]
fn errors_name_the_step_and_the_addresses() {
    with_connector(|sim, connector| async move {
        sim.lose_packets_to("[2001:db8::1]", true);
        let error = connect(&connector, "db-1:2").await.err().unwrap();
        let expected = "connecting to db-1:2 failed: 10.0.0.1:2: connection refused, \
                        [2001:db8::1]:2: timed out";
        assert_eq!(text(&error), expected);
        let error = connect(&connector, "nowhere:2").await.err().unwrap();
        assert_eq!(text(&error), "connecting to nowhere:2 failed: connection refused");
        assert_eq!(io::Error::from(error).kind(), io::ErrorKind::ConnectionRefused);

        let never = |_| std::future::pending::<io::Result<()>>();
        let error = connector.connect("db-1:1", LIMIT, never).await.err().unwrap();
        let expected = "the handshake with db-1:1 (10.0.0.1:1) failed: timed out";
        assert_eq!(text(&error), expected);
    });
}

/// A name still has the address of a server that was replaced. Another program listens there.
#[test]
fn failed_handshake_changes_the_address() {
    with_connector(|sim, connector| async move {
        serve(&sim.process(3), "old:1", b"y");
        serve(&sim.process(4), "older:1", b"z");
        sim.set_addresses("db", &["old", "older", "10.0.0.1"]);
        let handshake = |mut stream: BoxStream| async move {
            let mut greeting = [0; 1];
            stream.read_exact(&mut greeting).await?;
            if &greeting == b"x" { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
        };
        let mut worked = Vec::new();
        for _ in 0..5 {
            worked.push(connector.connect("db:1", LIMIT, handshake).await.is_ok());
        }
        assert_eq!(worked, [false, false, true, true, true]);
    });
}

#[test]
fn address_families_alternate() {
    let order = |preferred: Option<&str>| {
        let all = ["[::1]:1", "[::2]:1", "[::3]:1", "1.0.0.1:1", "1.0.0.2:1"].map(str::to_owned);
        in_order(all.into(), preferred.map(str::to_owned)).unwrap()
    };
    assert_eq!(order(None), ["[::1]:1", "1.0.0.1:1", "[::2]:1", "1.0.0.2:1", "[::3]:1"]);
    let expected = ["1.0.0.2:1", "[::1]:1", "1.0.0.1:1", "[::2]:1", "[::3]:1"];
    assert_eq!(order(Some("1.0.0.2:1")), expected);
    assert_eq!(order(Some("no longer in the DNS")), order(None));
    assert!(in_order(Vec::new(), None).is_err());
}

#[test]
fn remembered_addresses_are_limited() {
    let sim = Sim::new(1);
    let connector = Connector::new(sim.process(1), sim.process(1));
    let addresses = ["a".to_owned(), "b".to_owned()];
    for name in 0..=MAX_PREFERRED {
        connector.prefer(&name.to_string(), &addresses, 1);
    }
    assert_eq!(lock(&connector.preferred).len(), MAX_PREFERRED);
}
