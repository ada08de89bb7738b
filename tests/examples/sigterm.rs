//! The examples shut down on SIGTERM. The tests of `hello` and `upgrade` also check this.

use futures::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::{Program, kv, repeat, with_timeout};

#[test]
fn kv_shuts_down_while_a_client_waits() {
    for runtime in ["async-std", "smol", "tokio"] {
        with_timeout(async {
            let data = tempfile::tempdir().unwrap();
            let server = kv::start("n1", data.path(), &["--bootstrap", "--runtime", runtime]).await;
            let mut poll = smol::net::TcpStream::connect(&server.http).await.unwrap();
            poll.write_all(b"GET /kv/a?index=99999999&wait=10m HTTP/1.1\r\n\r\n").await.unwrap();
            repeat(&server.http, "PUT", "/kv/b", b"").await;
            server.program.terminate().await;
            let _ = poll.read_to_end(&mut Vec::new()).await;
        });
    }
}

#[test]
fn three_nodes_shut_down() {
    with_timeout(async {
        let mut program = Program::start("three_nodes", &["--port", "0"]);
        program.line("Press Ctrl-C").await;
        program.terminate().await;
    });
}
