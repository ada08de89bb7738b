//! A single server stays single until it is restarted with a list.

use kontiki::host::Host;
use kontiki::{Chain, Change, EventKind, JoinRejection, Member, MembershipError};

use super::{STORE, host, journals, lines, protected_tcp, refusal, write};
use crate::harness::id;
use crate::machines::{LIMIT, run, start};

#[test]
fn single_server_accepts_members_only_after_a_restart_with_a_list() {
    run(|machines| async move {
        let single = start(machines.protected(1).single_server()).await;
        write(&single, "first").await;
        let listed = |n| machines.protected(n).cluster([1, 2].map(host));
        let second = listed(2).start().await.unwrap();

        // Both sides say what to do.
        let reason = second.ready(LIMIT).await.unwrap_err().to_string();
        assert!(reason.contains("restart it with a list"), "{reason}");
        let mut events = single.raft().events();
        let mut kinds = std::iter::from_fn(|| events.try_next()).map(|event| event.kind);
        assert!(kinds.any(|kind| {
            matches!(kind, EventKind::JoinRejected { reason: JoinRejection::SingleServer, .. })
        }));

        let change = Change::Add(Member::learner(id(3), host(3)));
        let error = single.raft().change_membership(change).await.unwrap_err();
        assert_eq!(error, MembershipError::SingleServer);

        let _first = start(listed(1)).await;
        second.ready(LIMIT).await.unwrap();
        assert_eq!(lines(&second).await, ["first"]);

        for n in [1, 2] {
            let reason = refusal(machines.protected(n).single_server()).await;
            assert!(reason.contains("pass the list of servers"), "{reason}");
        }
        let nodes = futures::future::join(start(listed(1)), start(listed(2))).await;
        assert_eq!(lines(&nodes.0).await, ["first"]);
    });
}

#[test]
fn single_host_accepts_no_servers() {
    run(|machines| async move {
        let builder = |n| {
            let builder = Host::builder(machines.like_real(n)).data_dir("data").store_config(STORE);
            builder.transport(protected_tcp(n)).kind(journals())
        };
        let listed = |n| builder(n).cluster([1, 2].map(host));
        let _single = builder(1).single_server().start().await.unwrap();
        let second = listed(2).start().await.unwrap();
        let reason = second.ready(LIMIT).await.unwrap_err().to_string();
        assert!(reason.contains("restart it with a list"), "{reason}");

        let _first = listed(1).start().await.unwrap();
        second.ready(LIMIT).await.unwrap();
        let error = builder(1).single_server().start().await.unwrap_err();
        assert!(Chain(&error).to_string().contains("pass the list of servers"), "{error}");
    });
}

#[test]
fn single_server_in_memory_accepts_members() {
    run(|machines| async move {
        let _single = start(machines.protected(1).in_memory().single_server()).await;
        start(machines.protected(2).in_memory().cluster([host(1)])).await;
    });
}
