//! Connections that have ended leave no tasks, descriptors or entries in lists.

use futures::io::AsyncWriteExt as _;
use kontiki::GroupId;
use kontiki::runtime::Net as _;
use kontiki::runtime::sim::Sim;
use kontiki::transport::Transport as _;
use kontiki_transport_tcp::TcpConfig;

use crate::{FakeInbox, bind, body, in_sim, pause, peer, probe, two};

fn usage(sim: &Sim) -> [(usize, usize); 2] {
    [1, 2].map(|process| (sim.tasks(process), sim.descriptors(process)))
}

/// An entry that remained in the list would cause a rejection or an eviction.
#[test]
fn closed_incoming_connections_do_not_count() {
    in_sim(|sim| async move {
        let config = TcpConfig { max_connections: 3, ..TcpConfig::default() };
        let (server, inbox) = (bind(&sim.process(2), config).await, FakeInbox::new(2));
        server.attach(inbox.clone());
        let (before, to) = (usage(&sim), peer(2, "host-2:1"));
        for round in 1..=20 {
            let member = bind(&sim.process(1), TcpConfig::default()).await;
            member.attach(FakeInbox::new(1));
            member.send(&to, probe(1, 2, b"x")).unwrap();
            member.send_stream(&to, probe(1, 2, b"head"), body(vec![7; 100])).await.unwrap();
            let mut unknown = sim.process(1).dial("host-2:1").await.unwrap();
            unknown.write_all(&b"no handshake"[..round % 12]).await.unwrap();
            pause(&*sim.process(0), 500).await;
            drop((member, unknown));
            pause(&*sim.process(0), 500).await;
            assert_eq!((inbox.messages(), usage(&sim)), (round, before));
        }
        let counters = server.stats().counters;
        assert_eq!((counters.evicted, counters.rejected_connections), (0, 0));
    });
}

#[test]
fn closed_outgoing_connections_leave_nothing() {
    in_sim(|sim| async move {
        let [(one, _), (_two, _)] = two(&sim).await;
        let before = usage(&sim);
        for end in ["idle", "disconnect", "detach"] {
            one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
            one.send(&peer(3, "nowhere:1"), probe(1, 3, b"x")).unwrap();
            pause(&*sim.process(0), 500).await;
            match end {
                "idle" => pause(&*sim.process(0), 130_000).await,
                "disconnect" => {
                    [2, 3].into_iter().for_each(|n| one.disconnect(GroupId(0), n.into()))
                }
                _ => one.detach(GroupId(0)).await,
            }
            pause(&*sim.process(0), 5_000).await;
            assert_eq!((one.stats().peers.len(), usage(&sim)), (0, before), "{end}");
        }
    });
}

#[test]
fn dropped_transport_leaves_nothing() {
    in_sim(|sim| async move {
        let [(one, in_one), (two, _)] = two(&sim).await;
        one.send(&peer(2, "host-2:1"), probe(1, 2, b"x")).unwrap();
        two.send(&peer(1, "host-1:1"), probe(2, 1, b"x")).unwrap();
        let _silent = sim.process(3).dial("host-1:1").await.unwrap();
        pause(&*sim.process(0), 500).await;
        drop(one);
        pause(&*sim.process(0), 500).await;
        assert_eq!((usage(&sim)[0], std::sync::Arc::strong_count(&in_one)), ((0, 0), 1));
    });
}
