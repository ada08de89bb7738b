//! Encrypted connections accept only servers of the cluster, and each only under its own name.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};
use kontiki::runtime::sim::{Link, Sim};
use kontiki::runtime::{Net, Runtime as _, Smol};
use kontiki::tls::Tls;
use kontiki::transport::{ConnectionCounters, Transport as _};
use kontiki::{ClusterId, GroupId};
use kontiki_transport_tcp::{TcpConfig, TcpTransport};
use tempfile::TempDir;

use crate::unacknowledged::{Limits, Recording};
use crate::{FakeInbox, in_sim, lose_ipv6, pause, peer, probe};

#[path = "../../../../cli/src/certificates.rs"]
mod certificates;

use self::certificates::Authority;

/// A certificate authority, and directories with certificates.
struct Certificates {
    authority: Authority,
    directory: TempDir,
}

impl Certificates {
    fn new() -> Self {
        let authority = Authority::new("a test").unwrap();
        Self { authority, directory: tempfile::tempdir().unwrap() }
    }

    /// Issues a certificate with the DNS name `name`.
    fn issue(&self, name: &str, last_year: i32) -> Tls {
        let directory = self.directory.path().join(name);
        self.write(&directory, &[name], last_year);
        Tls::new("flags", directory)
    }

    fn write(&self, directory: &Path, names: &[&str], last_year: i32) {
        let names = names.iter().map(|&name| name.to_owned()).collect();
        self.authority.issue(directory, names, last_year).unwrap();
    }
}

async fn bind(net: Arc<dyn Net>, node: u64) -> (Arc<TcpTransport>, Arc<FakeInbox>) {
    let runtime = Arc::new(Smol::new());
    // These tests run in real time, and none of them waits for a timeout.
    let long = Duration::from_secs(600);
    let config = TcpConfig { handshake_timeout: long, stall_timeout: long, ..TcpConfig::default() };
    let transport = TcpTransport::bind(runtime, net, "127.0.0.1:0", config).await.unwrap();
    let inbox = FakeInbox::new(node);
    transport.attach(inbox.clone());
    (transport, inbox)
}

/// Waits until `holds` returns `true`.
async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..12_000 {
        if holds() {
            return;
        }
        let runtime = Smol::new();
        runtime.timer(runtime.now() + Duration::from_millis(10)).await;
    }
    panic!("timed out waiting until {what}");
}

/// Server 2 receives a message from server 1, whose sockets are `net`. Returns the counters of
/// server 2.
async fn send(
    certificates: &Certificates,
    net: Arc<dyn Net>,
    succeeds: bool,
) -> ConnectionCounters {
    let own = certificates.issue("n2.flags", 2099).wrap(Arc::new(Smol::new())).unwrap();
    let (receiver, received) = bind(own, 2).await;
    let (sender, sent) = bind(net, 1).await;
    sender.send(&peer(2, receiver.local_address()), probe(1, 2, b"x")).unwrap();
    until("the message has arrived or is lost", || received.messages() + sent.unreachable() > 0)
        .await;
    assert_eq!((received.messages(), sent.unreachable()), if succeeds { (1, 0) } else { (0, 1) });
    if !succeeds {
        until("the rejection is counted", || {
            let stats = receiver.stats().counters;
            stats.bad_handshakes + stats.wrong_name > 0
        })
        .await;
    }
    receiver.stats().counters
}

#[test]
fn only_the_named_server_of_the_cluster_is_accepted() {
    smol::block_on(async {
        let (ours, others) = (Certificates::new(), Certificates::new());
        let secure = |tls: Tls| tls.wrap(Arc::new(Smol::new())).unwrap();
        send(&ours, secure(ours.issue("n1.flags", 2099)), true).await;

        let stats = send(&ours, secure(ours.issue("n3.flags", 2099)), false).await;
        assert_eq!(stats.wrong_name, 1, "server 3 claims to be server 1");
        for (what, net) in [
            ("another authority", secure(others.issue("n1.flags", 2099))),
            ("an expired certificate", secure(ours.issue("n1.flags", 2021))),
            ("no TLS", Arc::new(Smol::new()) as Arc<dyn Net>),
        ] {
            assert_eq!(send(&ours, net, false).await.bad_handshakes, 1, "{what}");
        }
    });
}

/// For example, with an editor on Windows.
#[test]
fn certificates_may_have_a_byte_order_mark_crlf_and_blank_lines() {
    type Save = fn(&str) -> Vec<u8>;
    let forms: [Save; 3] = [
        |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into_bytes(),
        |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |text| format!("\n\n{}", text.replace('\n', "\n\n")).into_bytes(),
    ];
    let certificates = Certificates::new();
    certificates.issue("n1.flags", 2099);
    let directory = certificates.directory.path().join("n1.flags");
    let files = ["ca.crt", "tls.crt", "tls.key"].map(|name| directory.join(name));
    let texts = files.each_ref().map(|file| std::fs::read_to_string(file).unwrap());
    for save in forms {
        for (file, text) in files.iter().zip(&texts) {
            std::fs::write(file, save(text)).unwrap();
        }
        assert_eq!(Tls::new("flags", &directory).name().unwrap(), "n1");
    }
    std::fs::write(&files[0], [0x30, 0x82, 1, 0]).unwrap();
    let binary = Tls::new("flags", &directory).reload().unwrap_err();
    assert_eq!(binary.reason, "it is not valid text; save the file as UTF-8");
}

/// P13. The authority may also issue certificates for clients and for other clusters.
#[test]
fn certificate_without_the_cluster_name_is_rejected() {
    smol::block_on(async {
        let certificates = Certificates::new();
        let wrap = |cluster, names: &[&str]| {
            let directory = certificates.directory.path().join(names.concat());
            certificates.write(&directory, names, 2099);
            Tls::new(cluster, directory).wrap(Arc::new(Smol::new())).unwrap()
        };
        // The client trusts the server, but not the other way round.
        let (receiver, received) = bind(wrap("flags", &["n2.flags", "n2.clients"]), 2).await;
        let (sender, sent) = bind(wrap("clients", &["n1.clients"]), 1).await;
        sender.send(&peer(2, receiver.local_address()), probe(1, 2, b"x")).unwrap();
        until("the sender notices it", || sent.unreachable() > 0).await;
        let rejected = || receiver.stats().counters.bad_handshakes;
        until("the receiver counts it", || rejected() > 0).await;
        assert_eq!((received.messages(), rejected()), (0, 1));
    });
}

/// The names of the servers can have any form.
#[test]
fn pattern_of_names_is_configurable() {
    smol::block_on(async {
        let certificates = Certificates::new();
        let wrap = |node: &str| {
            let directory = certificates.directory.path().join(node);
            certificates.write(&directory, &[&format!("raft-{node}.example.com")], 2099);
            let tls = Tls::new("raft-<node>.example.com", directory);
            assert_eq!(tls.name().unwrap(), node);
            tls.wrap(Arc::new(Smol::new())).unwrap()
        };
        let (receiver, received) = bind(wrap("n2"), 2).await;
        let (sender, _sent) = bind(wrap("n1"), 1).await;
        sender.send(&peer(2, receiver.local_address()), probe(1, 2, b"x")).unwrap();
        until("the message has arrived", || received.messages() == 1).await;
    });
}

/// Servers with different cryptography libraries understand each other.
#[cfg(feature = "tls-aws-lc-rs")]
#[test]
fn aws_lc_rs_is_compatible_with_ring() {
    smol::block_on(async {
        let certificates = Certificates::new();
        let tls = certificates.issue("n1.flags", 2099).with_aws_lc_rs();
        send(&certificates, tls.wrap(Arc::new(Smol::new())).unwrap(), true).await;
    });
}

/// Each server has one name, and `n1.test.flags` belongs to another cluster.
#[test]
fn certificate_with_an_ambiguous_name_is_rejected() {
    let certificates = Certificates::new();
    for names in [&["n1.flags", "kv.flags"][..], &["n1.test.flags"], &["*.flags"], &[".flags"]] {
        let directory = certificates.directory.path().join("ambiguous");
        certificates.write(&directory, names, 2099);
        let error = Tls::new("flags", directory).name().unwrap_err().to_string();
        assert!(error.contains("exactly one DNS name"), "{names:?}: {error}");
    }
}

#[test]
fn certificate_of_another_server_does_not_replace_the_current_one() {
    let certificates = Certificates::new();
    let tls = certificates.issue("n1.flags", 2099);
    assert_eq!(tls.name().unwrap(), "n1");
    certificates.write(&certificates.directory.path().join("n1.flags"), &["n2.flags"], 2099);
    assert!(tls.reload().unwrap_err().to_string().contains("it belongs to n2, not n1"));
    assert_eq!(tls.name().unwrap(), "n1");
}

/// A server that pretends to be another one receives nothing.
#[test]
fn impostor_receives_no_messages() {
    smol::block_on(async {
        let certificates = Certificates::new();
        let secure = |name| certificates.issue(name, 2099).wrap(Arc::new(Smol::new())).unwrap();
        let (impostor, received) = bind(secure("n3.flags"), 2).await;
        let (sender, sent) = bind(secure("n1.flags"), 1).await;
        sender.send(&peer(2, impostor.local_address()), probe(1, 2, b"x")).unwrap();
        until("the sender notices it", || sent.unreachable() > 0).await;
        assert_eq!(received.messages(), 0);
    });
}

#[test]
fn silent_client_does_not_delay_others() {
    smol::block_on(async {
        let certificates = Certificates::new();
        let secure = |name| certificates.issue(name, 2099).wrap(Arc::new(Smol::new())).unwrap();
        let (receiver, received) = bind(secure("n2.flags"), 2).await;
        let _silent = Smol::new().dial(receiver.local_address()).await.unwrap();
        let (sender, _sent) = bind(secure("n1.flags"), 1).await;
        sender.send(&peer(2, receiver.local_address()), probe(1, 2, b"x")).unwrap();
        until("the message has arrived", || received.messages() == 1).await;
        assert_eq!(
            receiver.stats().counters.bad_handshakes,
            0,
            "the silent client is still connected"
        );
    });
}

#[test]
fn new_certificates_apply_to_new_connections() {
    smol::block_on(async {
        let (old, new) = (Certificates::new(), Certificates::new());
        let tls = old.issue("n2.flags", 2099);
        let net = tls.wrap(Arc::new(Smol::new())).unwrap();
        let mut listener = net.listen("127.0.0.1:0").await.unwrap();
        let address = listener.local_address().unwrap();
        let mut talk = async |client: &Tls| {
            let client = client.wrap(Arc::new(Smol::new())).unwrap();
            let accepting = async {
                let (mut stream, _) = listener.accept().await?;
                let mut byte = [0];
                stream.read_exact(&mut byte).await?;
                stream.write_all(&byte).await?;
                stream.flush().await
            };
            let dialing = async {
                let mut stream = client.dial(&address).await?;
                stream.write_all(b"x").await?;
                stream.flush().await?;
                stream.read_exact(&mut [0]).await
            };
            let (accepted, dialed) = futures::future::join(accepting, dialing).await;
            accepted.and(dialed).is_ok()
        };
        let (old_client, new_client) = (old.issue("n1.flags", 2099), new.issue("n1.flags", 2099));
        assert!(talk(&old_client).await && !talk(&new_client).await);

        let directory = old.directory.path().join("n2.flags");
        std::fs::write(directory.join("tls.key"), "damaged").unwrap();
        assert!(talk(&old_client).await, "the old certificates stay in use");
        let error = tls.reload().unwrap_err();
        assert!(error.to_string().contains("tls.key"), "{error}");

        new.write(&directory, &["n2.flags"], 2099);
        assert!(talk(&new_client).await && !talk(&old_client).await);
    });
}

/// Binds a simulated server with the certificate of `name`.
async fn bind_in(
    sim: &Sim,
    certificates: &Certificates,
    name: &str,
    inbox: &Arc<FakeInbox>,
) -> Arc<TcpTransport> {
    let n = if name == "n2.flags" { 2 } else { 1 };
    let process = sim.process(n);
    let net = certificates.issue(name, 2099).wrap(process.clone()).unwrap();
    let address = format!("host-{n}:1");
    let transport = TcpTransport::bind(process, net, &address, TcpConfig::default()).await.unwrap();
    transport.attach(inbox.clone());
    transport
}

/// A joining server does not know the names of the members when the impostor connects.
#[test]
fn impostor_is_rejected_after_joining() {
    in_sim(|sim| async move {
        let certificates = Certificates::new();
        let (inbox, received) = (FakeInbox::new(1), FakeInbox::of(ClusterId::NIL, 2));
        let sender = bind_in(&sim, &certificates, "n3.flags", &inbox).await;
        let receiver = bind_in(&sim, &certificates, "n2.flags", &received).await;
        let send = || sender.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        send();
        pause(&*sim.process(0), 100).await;
        assert_eq!(received.messages(), 1);
        received.join(crate::cluster(1));
        send();
        pause(&*sim.process(0), 100).await;
        assert_eq!((received.messages(), receiver.stats().counters.forged_messages), (1, 1));
    });
}

#[test]
fn lost_address_and_slow_lookup_only_delay_encrypted_messages() {
    in_sim(|sim| async move {
        lose_ipv6(&sim);
        let certificates = Certificates::new();
        let (sent, received) = (FakeInbox::new(1), FakeInbox::new(2));
        let sender = bind_in(&sim, &certificates, "n1.flags", &sent).await;
        let _receiver = bind_in(&sim, &certificates, "n2.flags", &received).await;
        sender.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        pause(&*sim.process(0), 4_000).await;
        assert_eq!(received.messages(), 1);
    });
}

/// The server has a slow connection, so that its handshake takes longer than those of the host.
#[test]
fn host_with_many_handshakes_does_not_affect_others() {
    in_sim(|sim| async move {
        let certificates = Certificates::new();
        let (sent, received) = (FakeInbox::new(1), FakeInbox::new(2));
        let sender = bind_in(&sim, &certificates, "n1.flags", &sent).await;
        let _receiver = bind_in(&sim, &certificates, "n2.flags", &received).await;
        let latency = Duration::from_millis(200)..Duration::from_millis(201);
        sim.set_link(1, 2, Link { latency, ..Link::default() });
        sender.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        let (host, mut silent) = (sim.process(3), Vec::new());
        for _ in 0..40 {
            for _ in 0..70 {
                silent.push(host.dial("host-2:1").await);
            }
            pause(&*host, 10).await;
        }
        pause(&*host, 1_000).await;
        assert_eq!((received.messages(), sent.unreachable()), (1, 0));
    });
}

/// A peer that reads nothing must not hold the connection indefinitely.
#[test]
fn stalled_peer_is_reported() {
    in_sim(|sim| async move {
        let certificates = Certificates::new();
        let (sent, received) = (FakeInbox::new(1), FakeInbox::new(2));
        let sender = bind_in(&sim, &certificates, "n1.flags", &sent).await;
        let _receiver = bind_in(&sim, &certificates, "n2.flags", &received).await;
        sender.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        pause(&*sim.process(0), 100).await;
        assert_eq!(received.messages(), 1);
        sim.pause(2);
        for _ in 0..100 {
            sender.send(&peer(2, "host-2:1"), probe(1, 2, &[0; 50_000])).unwrap();
            pause(&*sim.process(0), 10).await;
        }
        pause(&*sim.process(0), 15_000).await;
        assert_eq!(sent.unreachable(), 1);
    });
}

/// Writes the files of server `n`, which trusts the authorities in `trusted`.
fn issue(directory: &TempDir, n: u64, own: &Authority, trusted: &str) -> Tls {
    let files = directory.path().join(n.to_string());
    own.issue(&files, vec![format!("n{n}.flags")], 2099).unwrap();
    std::fs::write(files.join("ca.crt"), trusted).unwrap();
    Tls::new("flags", files)
}

/// Starts servers 1 and 2 with certificates of these authorities. Both servers trust only the
/// first authority. `sockets` are those of server 1.
async fn start(
    sim: &Sim,
    directory: &TempDir,
    authorities: [&Authority; 2],
    sockets: Arc<dyn Net>,
) -> [(Arc<TcpTransport>, Arc<FakeInbox>); 2] {
    let (trusted, config) = (authorities[0].certificate(), TcpConfig::default());
    let sockets: [Arc<dyn Net>; 2] = [sockets, sim.process(2)];
    let mut servers = Vec::new();
    for ((n, own), sockets) in (1..).zip(authorities).zip(sockets) {
        let net = issue(directory, n, own, &trusted).wrap(sockets).unwrap();
        let (process, address) = (sim.process(n), format!("host-{n}:1"));
        let bound = TcpTransport::bind(process, net, &address, config.clone()).await;
        let (transport, inbox) = (bound.unwrap(), FakeInbox::new(n));
        transport.attach(inbox.clone());
        servers.push((transport, inbox));
    }
    servers.try_into().unwrap_or_else(|_| unreachable!())
}

/// Otherwise, every host that can redirect connections could read all messages.
#[test]
fn server_of_another_authority_receives_no_messages() {
    in_sim(|sim| async move {
        let directory = tempfile::tempdir().unwrap();
        let [ours, other] = ["ours", "other"].map(|name| Authority::new(name).unwrap());
        let servers = start(&sim, &directory, [&ours, &other], sim.process(1)).await;
        let [(one, in_one), (_two, in_two)] = servers;
        one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        pause(&*sim.process(0), 100).await;
        assert_eq!((in_two.messages(), in_one.unreachable()), (0, 1));
    });
}

/// The first certificate may have expired by now.
#[test]
fn renewed_certificates_apply_to_outgoing_connections() {
    in_sim(|sim| async move {
        let directory = tempfile::tempdir().unwrap();
        let [old, new] = ["old", "new"].map(|name| Authority::new(name).unwrap());
        let servers = start(&sim, &directory, [&old, &old], sim.process(1)).await;
        let [(one, _), (_two, in_two)] = servers;
        let send = || one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        send();
        pause(&*sim.process(0), 100).await;
        assert_eq!(in_two.messages(), 1);

        // Another length shows that the file is new, even if the times are not exact.
        let trusted = format!("renewed\n{}", new.certificate());
        for n in [1, 2] {
            issue(&directory, n, &new, &trusted);
        }
        one.disconnect(GroupId(0), 2.into());
        send();
        pause(&*sim.process(0), 100).await;
        assert_eq!(in_two.messages(), 2);
    });
}

#[test]
fn stall_timeout_limits_unacknowledged_encrypted_data() {
    in_sim(|sim| async move {
        let (directory, limits) = (tempfile::tempdir().unwrap(), Limits::default());
        let authority = Authority::new("a test").unwrap();
        let sockets = Arc::new(Recording(sim.process(1), limits.clone()));
        let servers = start(&sim, &directory, [&authority; 2], sockets).await;
        servers[0].0.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        pause(&*sim.process(0), 100).await;
        assert_eq!(*limits.lock().unwrap(), [TcpConfig::default().stall_timeout]);
    });
}
