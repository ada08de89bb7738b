//! What every deployment of a cluster must do.

use std::path::PathBuf;

use crate::machine::Machine;
use crate::process::{Launch, Process, Request, TOKEN};

/// A server as a file in `deploy` describes it.
pub(crate) struct Server {
    pub(crate) launch: Launch,
    /// The addresses at which clients and other servers connect.
    pub(crate) http: String,
    pub(crate) peer: String,
    /// The probes that restart the process if they fail.
    pub(crate) live: Vec<Request>,
    pub(crate) ready: Request,
    /// The only directory that survives a restart.
    pub(crate) volume: PathBuf,
}

/// The time that a shutdown may take with the default settings: 10 s for open requests, and then
/// the election timeout and the request timeout of the node.
pub(crate) fn shutdown_seconds() -> u64 {
    let config = kontiki::Config::default();
    10 + (config.election_timeout + config.request_timeout).as_secs()
}

pub(crate) async fn check(servers: &[Server]) {
    assert_eq!(servers.len(), 3);
    let first = servers[0].launch.start().serving().await;
    for probe in &servers[0].live {
        assert_eq!(probe.send().await.0, 200, "{probe:?} must succeed without other servers");
    }
    let ready = &servers[0].ready;
    assert_eq!(ready.send().await.0, 503, "{ready:?} must fail without other servers");

    let mut processes = vec![first];
    processes.extend(start(&servers[1..]).await);
    for server in servers {
        server.ready.succeed().await;
        for probe in &server.live {
            assert_eq!(probe.send().await.0, 200, "{probe:?}");
        }
    }
    let flag = |server: &Server| Request::new(&server.http, "/flags/dark-mode");
    assert_eq!(flag(&servers[1]).repeat().await.0, 404);
    flag(&servers[0]).put("true").succeed().await;
    assert_eq!(flag(&servers[1]).succeed().await, "true");
    check_operator_api(servers).await;
    check_secret(&servers[0]).await;

    for process in processes {
        process.terminate().await;
    }
    for server in servers {
        let mut names = server.volume.read_dir().unwrap().map(|entry| entry.unwrap().file_name());
        assert!(names.any(|name| name != "lost+found"), "the data is not in the volume");
    }
    let _majority = start(&servers[1..]).await;
    assert_eq!(flag(&servers[2]).succeed().await, "true");
}

pub(crate) async fn start(servers: &[Server]) -> Vec<Process> {
    let mut processes = Vec::new();
    for server in servers {
        processes.push(server.launch.start().serving().await);
    }
    processes
}

async fn check_operator_api(servers: &[Server]) {
    let request = |path| Request::new(&servers[2].http, path);
    let metrics = request("/metrics").succeed().await;
    assert!(metrics.contains("\nraft_isReady{"), "{metrics}");
    assert!(request("/ui/raft").succeed().await.contains("<html"));
    request("/v1/kontiki/may-stop?wait=10s").token(TOKEN).succeed().await;
    let members = request("/v1/operator/raft/configuration");
    assert_eq!(members.repeat().await.0, 403);
    let members = members.token(TOKEN).succeed().await;
    for server in servers {
        assert!(members.contains(&server.peer), "{} is missing: {members}", server.peer);
    }
}

/// Checks that a new server needs the secret.
async fn check_secret(member: &Server) {
    let machine = Machine::single();
    let arguments = ["--data=/data", "--http=0.0.0.0:8080", "--listen=0.0.0.0:4647"];
    let mut launch = machine.launch(&arguments, &[("FLAGS_SECRET", "not-the-right-secret")]);
    launch.arguments.push(format!("--cluster={}", member.peer));
    let mut stranger = launch.start().serving().await;
    let ready = Request::new(&machine.address(8080), "/ready");
    stranger.logs("the peer has another secret").await;
    let (status, reason) = ready.send().await;
    assert_eq!(status, 503, "{reason}");
    stranger.terminate().await;
}
