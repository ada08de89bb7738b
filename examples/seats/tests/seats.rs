//! Tests the state with kontiki's tools, and the service as a process.

#[path = "../src/state.rs"]
#[expect(dead_code, reason = "only the service reads the state")]
mod state;

use kontiki_conformance::TypedState;
use kontiki_sim::{Rng, Simulation};
use state::{Command, Seats};

fn command(rng: &mut Rng) -> Command {
    let (seat, by) = (rng.u16(..50), rng.u8(..3).to_string());
    match rng.u8(..4) {
        0 => Command::Book { seat, by },
        1 => Command::Confirmed { seat },
        _ => Command::Hold { seat, by, seconds: 600 },
    }
}

kontiki_conformance::state_machine_tests!(TypedState::random(Seats::default(), command));

#[test]
fn state_survives_crashes_and_partitions() {
    let summary = Simulation::new(Seats::default(), command).run(0..3).unwrap();
    assert!(summary.expirations > 0, "{summary}");
}

#[cfg(unix)]
mod service {
    use std::fs::File;
    use std::io::{BufRead as _, BufReader, Lines, Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::process::ExitStatusExt as _;
    use std::path::Path;
    use std::process::{Child, ChildStdout, Command, Stdio};

    struct Server {
        process: Child,
        output: Lines<BufReader<ChildStdout>>,
        address: String,
    }

    impl Server {
        fn start(data: &Path) -> Self {
            let mut command = Command::new(env!("CARGO_BIN_EXE_seats"));
            command.args(["--single-server", "--http", "127.0.0.1:0", "--data-dir"]).arg(data);
            command.env("NO_COLOR", "1").env_remove("RUST_LOG").stdout(Stdio::piped());
            let mut process = command.spawn().unwrap();
            let output = BufReader::new(process.stdout.take().unwrap()).lines();
            let mut server = Self { process, output, address: String::new() };
            server.address = server.line("serving HTTP").split('"').nth(1).unwrap().to_owned();
            server
        }

        /// Waits for the next line of output that contains `text`.
        fn line(&mut self, text: &str) -> String {
            self.output.by_ref().map(Result::unwrap).find(|line| line.contains(text)).unwrap()
        }

        fn send(&self, request: &str, body: &str) -> TcpStream {
            let mut stream = TcpStream::connect(&self.address).unwrap();
            let head = format!("Content-Length: {}\r\nConnection: close", body.len());
            stream
                .write_all(
                    format!("{request} HTTP/1.1\r\nhost: h\r\n{head}\r\n\r\n{body}").as_bytes(),
                )
                .unwrap();
            stream
        }

        fn request(&self, request: &str, body: &str) -> String {
            response(self.send(request, body))
        }
    }

    impl Drop for Server {
        fn drop(&mut self) {
            let _ = self.process.kill().and_then(|()| self.process.wait());
        }
    }

    /// Returns the status and the body.
    fn response(mut stream: TcpStream) -> String {
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        format!("{} {}", &head[9..12], body.trim())
    }

    #[test]
    fn holds_expire_and_bookings_survive_a_restart() {
        let data = tempfile::tempdir().unwrap();
        let mut server = Server::start(data.path());
        assert_eq!(server.request("POST /seats/1/hold", r#"["ann", 600]"#), "200 \"ok\"");
        assert_eq!(
            server.request("POST /seats/1/book", r#""bob""#),
            "409 bob does not hold seat 1"
        );
        assert!(server.request("GET /seats/1", "").contains("seconds_left"));
        assert_eq!(server.request("POST /seats/1/book", r#""ann""#), "200 \"ok\"");
        server.line(r#"seat 1 is booked for "ann""#);
        let long_poll = server.send("GET /seats/1/free", "");
        assert_eq!(server.request("POST /seats/2/hold", r#"["bob", 1]"#), "200 \"ok\"");
        assert_eq!(server.request("GET /seats/2/free", ""), "200 true");

        Command::new("kill").arg(server.process.id().to_string()).status().unwrap();
        assert!(response(long_poll).starts_with("503 "), "the shutdown ends the long poll");
        assert!(server.process.wait().unwrap().success());
        assert_eq!(Server::start(data.path()).request("GET /seats/1", ""), "200 \"Booked\"");
    }

    #[test]
    fn signal_ends_the_process_during_its_start() {
        // The start waits while it reads the token of a witness from a named pipe.
        let directory = tempfile::tempdir().unwrap();
        let pipe = directory.path().join("token");
        assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let witness = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_seats"));
        command
            .args(["--single-server", "--http", "127.0.0.1:0", "--data-dir"])
            .arg(directory.path().join("data"));
        command.arg(format!("--witness=http://{}/seats", witness.local_addr().unwrap()));
        let mut process = command.arg("--witness-token-file").arg(&pipe).spawn().unwrap();

        // Opening the pipe waits for the reader. Closing it fails a start that ignores the signal.
        let writer = File::create(&pipe).unwrap();
        Command::new("kill").arg(process.id().to_string()).status().unwrap();
        drop(writer);

        let sigterm = 15;
        assert_eq!(process.wait().unwrap().signal(), Some(sigterm));
    }
}
