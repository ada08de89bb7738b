//! The CLI names the reason of a failure, and leaves no incomplete files.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Starts the CLI in a directory, and returns its connection. `limits` are commands of a shell.
fn start(directory: &Path, limits: &str, arguments: &str) -> (Child, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = Command::new("sh");
    command.args([
        "-c",
        &format!("{limits} exec \"$0\" {arguments}"),
        env!("CARGO_BIN_EXE_kontiki"),
    ]);
    command.env("NOMAD_ADDR", format!("http://{}", listener.local_addr().unwrap()));
    command.current_dir(directory).stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    (child, listener.accept().unwrap().0)
}

/// Reads a request, and sends the beginning of a backup with `length` bytes.
fn begin_backup(stream: &mut TcpStream, length: usize) {
    let lines = BufReader::new(&*stream).lines();
    lines.map(Result::unwrap).take_while(|line| !line.is_empty()).for_each(drop);
    let headers = format!("Content-Length: {length}\r\nDigest: {DIGEST_OF_ABC}");
    write!(stream, "HTTP/1.1 200 OK\r\n{headers}\r\n\r\n").unwrap();
}

fn error_of(child: Child) -> String {
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

const SAVE: &str = "operator snapshot save backup.tgz";
const DIGEST_OF_ABC: &str = "sha-256=ungWv48Bz+pBQUDeXa4iI7ADYaOWF3qctBD/YfIAFa0=";

#[test]
fn failed_backup_leaves_no_file() {
    let small_disk = "trap '' XFSZ; ulimit -f 1;";
    for (limits, sent, expected) in [
        (small_disk, 100_000, "cannot write backup.tgz: File too large"),
        ("", 50_000, "Failed to download snapshot file: "),
        ("", 100_000, "mismatch checksum"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let (child, mut stream) = start(directory.path(), limits, SAVE);
        begin_backup(&mut stream, 100_000);
        // The CLI may have ended.
        let _ = stream.write_all(&vec![0; sent]);
        drop(stream);
        let text = error_of(child);
        assert!(text.contains(expected), "{text}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0, "{text}");
    }
}

#[test]
fn backup_in_a_pipe_succeeds_only_if_it_is_correct_and_was_written() {
    for (sent, has_reader, code) in [("abc", true, 0), ("abd", true, 1), ("abc", false, 1)] {
        let directory = tempfile::tempdir().unwrap();
        let (mut child, mut stream) = start(directory.path(), "", "operator snapshot save -");
        if !has_reader {
            child.stdout = None;
        }
        begin_backup(&mut stream, sent.len());
        stream.write_all(sent.as_bytes()).unwrap();

        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(!has_reader || output.stdout == sent.as_bytes(), "{output:?}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}

#[test]
fn interrupted_backup_leaves_no_file() {
    for signal in ["-INT", "-TERM"] {
        let directory = tempfile::tempdir().unwrap();
        let (child, mut stream) = start(directory.path(), "", SAVE);
        begin_backup(&mut stream, 1 << 30);
        while fs::read_dir(directory.path()).unwrap().count() == 0 {
            stream.write_all(&[0; 4_096]).unwrap();
        }
        assert!(Command::new("kill").args([signal, &child.id().to_string()]).status().is_ok());
        assert!(error_of(child).contains("interrupted before backup.tgz was complete"));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}

/// The server responds before it has read the request, as Nomad does.
#[test]
fn rejected_connection_shows_status_and_reason() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("old.tgz"), vec![0; 8 << 20]).unwrap();
    let restore = "operator snapshot restore old.tgz";
    for arguments in ["status", "groups", "operator autopilot health", SAVE, restore] {
        let (child, mut stream) = start(directory.path(), "", arguments);
        let response = "HTTP/1.1 429 Too Many Requests\r\nContent-Length: 8\r\n\r\ntoo many";
        stream.write_all(response.as_bytes()).unwrap();
        drop(stream);
        let text = error_of(child);
        assert!(text.contains("429 (too many)"), "{arguments}: {text}");
    }
}
