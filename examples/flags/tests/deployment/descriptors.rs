//! The program with more clients than file descriptors.

use smol::net::TcpStream;

use crate::machine::Machine;
use crate::process::Request;
use crate::with_timeout;

#[test]
fn clients_cannot_take_all_descriptors() {
    let machine = Machine::single();
    let http = machine.address(8080);
    let options = ["--single-server", "--http=0.0.0.0:8080", "--listen=0.0.0.0:4647"];
    let launch = machine.launch(&options, &[("FLAGS_DATA", "/data")]);
    with_timeout(async {
        let process = launch.start_with_descriptors(LIMIT).serving().await;
        let mut clients = Vec::new();
        for _ in 0..LIMIT {
            clients.push(TcpStream::connect(&http).await.unwrap());
        }

        let write = Request::new(&http, "/flags/dark-mode").put("true");
        assert_eq!(Request::new(&http, "/live").send().await.0, 200);

        // An idle connection makes room.
        assert_eq!(write.succeed().await, "null");
        assert!(!process.log().contains("open files"));
        drop(clients);
    });
}

const LIMIT: usize = 80;
