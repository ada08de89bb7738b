//! The guide's steps for the change of a certificate authority.

use crate::certificates::Authority;
use crate::machine::Machine;
use crate::process::Request;
use crate::with_timeout;

#[test]
fn authority_changes_while_servers_keep_running() {
    let machines = Machine::network(["db-1", "db-2", "db-3"]);
    let [old, new] = ["old", "new"].map(|name| Authority::new(name).unwrap());
    let both = old.certificate() + &new.certificate();
    let install = |machine: &Machine, issuer: &Authority, trusted: &str| {
        issuer.issue(&machine.path("/tls"), vec![format!("{}.flags", machine.host)], 2100).unwrap();
        machine.write("/tls/ca.crt", trusted);
    };
    let start = |n: usize| {
        let arguments =
            ["--data=/data", "--tls=/tls", "--http=0.0.0.0:8080", "--listen=0.0.0.0:4647"];
        machines[n]
            .launch(&arguments, &[("FLAGS_CLUSTER", "db-1:4647,db-2:4647,db-3:4647")])
            .start()
    };
    let flag = |n: usize| Request::new(&machines[n].address(8080), "/flags/dark-mode");
    machines.iter().for_each(|machine| install(machine, &old, &old.certificate()));
    with_timeout(async {
        let (_first, mut second, third) = (start(0).serving().await, start(1), start(2));
        flag(0).put("true").succeed().await;
        // Each write now needs a connection to the first server, which never restarts.
        drop(third);
        for (issuer, trusted) in [(&old, &both), (&new, &both), (&new, &new.certificate())] {
            for machine in &machines[..2] {
                install(machine, issuer, trusted);
                second.serving().await.terminate().await;
                second = start(1).serving().await;
                flag(1).put("true").succeed().await;
            }
        }
        // This server trusts both authorities, but the others no longer accept its certificate.
        install(&machines[2], &old, &both);
        let mut outdated = start(2).serving().await;
        outdated.logs("reaches no quorum").await;
        install(&machines[2], &new, &new.certificate());
        assert_eq!(flag(2).succeed().await, "true");
    });
}
