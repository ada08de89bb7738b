//! A peer port beyond loopback needs a secret, certificates or `trust_network`.

use kontiki::host::Host;
use kontiki::{Builder, Chain, Change, JoinPolicy, Member, MembershipError, Node};
use kontiki_transport_messages::Messages;
use kontiki_transport_tcp::{ServerOptions, Tcp, TcpConfig};

use super::transports::Parcels;
use super::{SECRET, Server, host, journals, refusal};
use crate::harness::{Journal, id};
use crate::machines::{Machines, run, start};

impl Machines {
    fn without_transport(&self) -> Builder<Server> {
        Node::builder(self.like_real(1), Journal::default()).in_memory()
    }
}

fn assert_names_the_three_ways(reason: &str) {
    for way in ["`secret`", "`tls`", "`trust_network`"] {
        assert!(reason.contains(way), "{reason}");
    }
}

#[test]
fn listening_advertised_and_listed_addresses_all_count() {
    for (listen, advertised, listed) in [
        ("0.0.0.0:1", "127.0.0.1:1", "127.0.0.2:1"),
        ("10.0.0.1:1", "127.0.0.1:1", "127.0.0.2:1"),
        ("127.0.0.1:1", "sidecar:1", "127.0.0.2:1"),
        ("127.0.0.1:1", "127.0.0.1:1", "10.0.0.2:1"),
    ] {
        run(|machines| async move {
            let tcp = Tcp::listen(listen).advertise(advertised);
            let builder = |tcp| machines.without_transport().transport(tcp).cluster([listed]);
            assert_names_the_three_ways(&refusal(builder(tcp.clone())).await);

            builder(tcp.clone().secret(SECRET)).start().await.unwrap();
            // The order of the settings does not matter.
            builder(tcp.trust_network().config(TcpConfig::default())).start().await.unwrap();
        });
    }
}

#[test]
fn join_secret_is_no_decision() {
    run(|machines| async move {
        let policy = JoinPolicy::new().with_secret(SECRET);
        let builder = machines.without_transport().configure(|config| config.join_policy = policy);
        let builder = builder.transport(Tcp::listen(host(1))).single_server();
        assert_names_the_three_ways(&refusal(builder).await);
    });
}

#[test]
fn host_needs_the_decision() {
    run(|machines| async move {
        let builder = Host::builder(machines.like_real(1)).kind(journals());
        let builder = builder.in_memory().single_server();
        let error = builder.transport(Tcp::listen(host(1))).start().await.unwrap_err();
        assert_names_the_three_ways(&Chain(&error).to_string());
    });
}

#[test]
fn server_options_need_the_decision() {
    run(|machines| async move {
        let mut options = ServerOptions::in_memory();
        options.peer_listen = Some(host(1));
        assert_names_the_three_ways(&refusal(options.apply(machines.without_transport())).await);

        options.trust_network = true;
        start(options.apply(machines.without_transport())).await;
    });
}

#[test]
fn messages_need_the_decision() {
    run(|machines| async move {
        for is_trusted in [false, true] {
            let builder = machines.without_transport().single_server();
            let carrier = Parcels::listen(machines.sim.process(1), &host(1)).await;
            let messages = Messages::new(carrier, host(1));
            if is_trusted {
                start(builder.transport(messages.trust_network())).await;
            } else {
                assert_names_the_three_ways(&refusal(builder.transport(messages)).await);
            }
        }
    });
}

#[test]
fn cluster_on_loopback_adds_no_server_beyond_it() {
    run(|machines| async move {
        let builder = machines.without_transport().transport(Tcp::listen("127.0.0.1:1"));
        let node = start(builder.single_server()).await;

        let change = Change::Add(Member::learner(id(2), host(2)));
        let error = node.raft().change_membership(change).await.unwrap_err();
        let MembershipError::BadAddress { reason } = error else { panic!("{error}") };
        assert_names_the_three_ways(&reason);
    });
}

#[cfg(unix)]
#[test]
fn unix_socket_needs_a_decision_only_behind_a_proxy() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let builder = |streams| {
        let builder = Node::builder(kontiki::runtime::Smol::new(), Journal::default()).in_memory();
        builder.transport(Tcp::over(streams, crate::unix_sockets::UnixSockets)).single_server()
    };

    smol::block_on(async {
        start(builder(Tcp::listen(path("1.sock")))).await.shutdown().await.unwrap();
        let proxied = Tcp::listen(path("2.sock")).advertise("proxy:443");
        assert_names_the_three_ways(&refusal(builder(proxied)).await);
    });
}

#[test]
fn settings_do_not_show_the_secret() {
    let shown = format!("{:?}", Tcp::listen(host(1)).secret(SECRET));
    let bytes = format!("{:?}", SECRET.as_bytes());
    assert!(!shown.contains(SECRET) && !shown.contains(&bytes), "{shown}");
}
