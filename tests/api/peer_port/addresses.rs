//! The built-in sockets refuse addresses that no server can dial.

use kontiki::runtime::Smol;
use kontiki::{BootstrapError, Builder, Change, JoinError, Member, MembershipError, Node};
use kontiki_transport_tcp::Tcp;

use super::{SECRET, Server, refusal};
use crate::harness::{Journal, id};

fn builder(tcp: Tcp) -> Builder<Server> {
    Node::builder(Smol::new(), Journal::default()).in_memory().transport(tcp)
}

fn tcp() -> Tcp {
    Tcp::listen("127.0.0.1:0").secret(SECRET)
}

#[test]
fn advertised_and_listed_addresses_are_checked_at_the_start() {
    smol::block_on(async {
        for address in UNDIALABLE {
            let advertised = builder(tcp().advertise(address)).single_server();
            let listed = builder(tcp()).cluster([address]);
            for reason in [refusal(advertised).await, refusal(listed).await] {
                assert!(reason.contains(address), "{reason}");
            }
        }
    });
}

/// A single server never dials its own address.
#[test]
fn usual_forms_of_an_address_are_accepted() {
    smol::block_on(async {
        for address in ["db-1:1", "db_1.example.:1", "1.db:1", "[fd00::1]:1", "[fe80::1%eth0]:1"] {
            let node = builder(tcp().advertise(address)).single_server().start().await.unwrap();
            node.shutdown().await.unwrap();
        }
    });
}

#[test]
fn addresses_of_new_members_are_checked() {
    smol::block_on(async {
        let node = builder(tcp()).start().await.unwrap();
        let raft = node.raft();
        let own = Member::voter(raft.id(), raft.address());
        for address in UNDIALABLE {
            let members = vec![own.clone(), Member::voter(id(2), address)];
            let error = raft.bootstrap(members, "a token").await.unwrap_err();
            assert!(matches!(error, BootstrapError::Address { .. }), "{address}: {error}");

            let error = raft.join([address]).await.unwrap_err();
            assert!(matches!(error, JoinError::Address { .. }), "{address}: {error}");
        }

        raft.bootstrap(vec![own], "").await.unwrap();
        node.ready(crate::machines::LIMIT).await.unwrap();
        for address in UNDIALABLE {
            let change = Change::Add(Member::learner(id(2), address));
            let error = raft.change_membership(change).await.unwrap_err();
            assert!(matches!(error, MembershipError::BadAddress { .. }), "{address}: {error}");
        }
        node.shutdown().await.unwrap();
    });
}

/// None of them would leave this machine if a server dialed it.
const UNDIALABLE: [&str; 9] = [
    "localhost",
    "localhost:",
    "localhost:0",
    "localhost:65536",
    "localhost:1,localhost:2",
    "http://localhost:1",
    "0.0.0.0:1",
    "[::]:1",
    ":1",
];
