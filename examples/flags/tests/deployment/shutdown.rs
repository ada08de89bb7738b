//! How the process ends.

use std::path::Path;
use std::time::Duration;

use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use smol::net::TcpStream;
use smol::process::Command;

use crate::machine::Machine;
use crate::process::{Launch, Request};
use crate::with_timeout;

#[test]
fn open_request_is_completed_after_ctrl_c() {
    let machine = Machine::single();
    with_timeout(async {
        let launch = launch(&machine, &["--single-server", "--drain-seconds=100"]);
        let mut process = launch.start().serving().await;
        let mut client = begin_request(&machine).await;
        process.signal("-INT").await;
        process.logs("shutting down").await;
        client.write_all(b"true").await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert_eq!(process.exit_code().await, Some(0));
    });
}

#[test]
fn slow_client_does_not_prevent_the_shutdown() {
    let machine = Machine::single();
    with_timeout(async {
        let launch = launch(&machine, &["--single-server", "--drain-seconds=1"]);
        let mut process = launch.start().serving().await;
        let _client = begin_request(&machine).await;
        process.signal("-TERM").await;
        assert_eq!(process.exit_code().await, Some(0));
        assert!(process.log().contains("requests are still open after 1s"));
    });
}

/// A server that starts with an old copy of its data stops when the leader tells it what it has
/// lost.
#[test]
fn failure_of_the_node_ends_the_process() {
    let machines = Machine::network(["db-1", "db-2", "db-3"]);
    let cluster = ["--cluster=db-1:4647,db-2:4647,db-3:4647"];
    let start = |n: usize| launch(&machines[n], &cluster).start().serving();
    let flag = Request::new(&machines[2].address(8080), "/flags/dark-mode");
    let (data, copy) = (machines[2].path("/data"), machines[2].path("/copy"));
    with_timeout(async {
        let (_first, _second, third) = (start(0).await, start(1).await, start(2).await);
        flag.clone().put("true").succeed().await;
        third.terminate().await;
        copy_directory(&data, &copy).await;
        // A leader that was elected in the meantime does not know what this server has stored.
        loop {
            let third = start(2).await;
            flag.clone().put("false").succeed().await;
            third.terminate().await;
            std::fs::remove_dir_all(&data).unwrap();
            copy_directory(&copy, &data).await;

            let mut third = launch(&machines[2], &cluster).start();
            let timeout = async {
                smol::Timer::after(Duration::from_secs(15)).await;
                None
            };
            if let Some(code) = smol::future::or(third.exit_code(), timeout).await {
                assert_eq!(code, 1);
                assert!(third.log().contains("Error: acknowledged data was lost"));
                return;
            }
            third.terminate().await;
        }
    });
}

fn launch(machine: &Machine, options: &[&str]) -> Launch {
    let (http, listen) = (("FLAGS_HTTP", "0.0.0.0:8080"), ("FLAGS_LISTEN", "0.0.0.0:4647"));
    machine.launch(options, &[("FLAGS_DATA", "/data"), http, listen])
}

async fn copy_directory(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-R").args([from, to]).status().await.unwrap().success());
}

/// Sends the head of a request, and returns when the server waits for the body.
async fn begin_request(machine: &Machine) -> TcpStream {
    let mut stream = TcpStream::connect(machine.address(8080)).await.unwrap();
    let head = "PUT /flags/dark-mode HTTP/1.1\r\nHost: flags\r\nContent-Type: application/json\r\n\
                Content-Length: 4\r\nExpect: 100-continue\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut response = [0; 25];
    stream.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 100 Continue\r\n\r\n");
    stream
}
