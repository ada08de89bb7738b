//! Runs `kontiki witness`, and `kontiki data` on the data of a pair with a witness.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use kontiki::http::{HttpWitness, Server, ServerConfig, WitnessHandler};
use kontiki::runtime::Smol;
use kontiki::tls::Tls;
use kontiki::witness::{SharedFolder, Witness as _};
use tempfile::TempDir;

use crate::certificates::Authority;
use crate::data::{RELEASED, copy, fail, run};

const OBJECT: &str = "e99ee774ef0d417b8d71747300b34675-8034acbed88aeabe";

/// The data of one server of a pair, the directory of its witness, and its backup.
struct Pair {
    root: TempDir,
    backup: String,
    data: String,
    store: String,
}

impl Pair {
    fn new() -> Self {
        let (root, released) =
            (tempfile::tempdir().unwrap(), format!("{RELEASED}/de1bf6b-witness"));
        let at = |name: &str| root.path().join(name).to_str().unwrap().to_owned();
        let (backup, data, store) = (format!("{released}/backup.tgz"), at("data"), at("store"));
        copy("de1bf6b-witness", data.as_ref());
        fs::create_dir(&store).unwrap();
        for file in [1, 2].map(|number| format!("{OBJECT}-{number}")) {
            fs::copy(format!("{released}/witness/{file}"), format!("{store}/{file}")).unwrap();
        }
        Self { root, backup, data, store }
    }

    /// Creates a directory.
    fn directory(&self, name: &str) -> String {
        fs::create_dir(self.root.path().join(name)).unwrap();
        self.root.path().join(name).to_str().unwrap().to_owned()
    }

    /// Returns whether the record was replaced.
    fn is_retired(&self) -> bool {
        fs::exists(format!("{}/{OBJECT}-3", self.store)).unwrap()
    }
}

#[test]
fn restore_leaves_a_known_witness_alone_only_on_request() {
    let pair = Pair::new();
    assert!(run(&["inspect", &pair.data]).contains(OBJECT));
    assert!(run(&["reset", &pair.data]).contains("pass --witness"));
    let restore = ["restore", &pair.backup, &pair.data, "--skip-witness"];
    assert!(fail(&restore[..3]).contains("set --witness or --skip-witness"));
    assert!(run(&restore).contains("no witness was retired"));
    // Without old data, nothing shows whether there is a witness.
    let text = run(&["restore", &pair.backup, &pair.directory("empty")]);
    assert!(text.contains("no witness was retired"), "{text}");
    assert!(!pair.is_retired());

    let three = pair.directory("three");
    copy("de1bf6b", three.as_ref());
    let text = run(&["reset", &three]) + &run(&["restore", &pair.backup, &three]);
    assert!(!text.contains("warning"), "{text}");
}

#[test]
fn restore_retires_the_witness_only_if_all_else_succeeds() {
    let pair = Pair::new();
    let restore = ["restore", &pair.backup, &pair.data, "--witness", &pair.store];
    assert!(fail(&restore).contains("already contains the data"));
    run(&["reset", &pair.data]);
    let (bytes, cut) = (fs::read(&pair.backup).unwrap(), pair.directory("cut") + "/backup.tgz");
    fs::write(&cut, &bytes[..bytes.len() - 8]).unwrap();
    assert!(
        fail(&["restore", &cut, &pair.data, "--witness", &pair.store]).contains("invalid backup")
    );
    let wrong = fail(&["restore", &pair.backup, &pair.data, "--witness", &pair.directory("wrong")]);
    assert!(wrong.contains("its object is missing; check --witness"), "{wrong}");
    assert!(fail(&["inspect", &pair.data]).contains("there is no data"));
    assert!(!pair.is_retired());

    assert!(run(&restore).contains(&format!("retired the witness {OBJECT}")));
    assert!(pair.is_retired());
}

#[test]
fn restore_without_old_data_finds_only_the_witness_of_its_backup() {
    let pair = Pair::new();
    let (empty, other) = (pair.directory("empty"), format!("{RELEASED}/de1bf6b/backup.tgz"));
    assert!(
        fail(&["restore", &other, &empty, "--witness", &pair.store]).contains("--witness-object")
    );
    assert!(!pair.is_retired());
    run(&["restore", &pair.backup, &empty, "--witness", &pair.store]);
    assert!(pair.is_retired());
}

#[test]
fn preview_of_a_recovery_reads_the_witness_and_changes_nothing() {
    let pair = Pair::new();
    let recover = ["recover", &pair.data, "--skip-leader-check", "--witness"];
    let wrong = fail(&[&recover[..], &[&pair.directory("wrong")]].concat());
    assert!(wrong.contains("its object is missing"), "{wrong}");
    assert!(fail(&[&recover[..], &["s3://bucket"]].concat()).contains("`WitnessHandler`"));
    let preview = run(&[&recover[..], &[&pair.store]].concat());
    assert!(preview.contains("knows of no command that this server lacks"), "{preview}");
    assert!(!pair.is_retired());
}

#[test]
fn recovery_and_restore_reach_a_witness_over_https() {
    let (pair, authority) = (Pair::new(), Authority::new("a test").unwrap());
    let files = pair.root.path().join("tls");
    authority.issue(&files, vec!["w.test".into(), "127.0.0.1".into()], 2099).unwrap();
    let runtime = Arc::new(Smol::new());
    let net = Tls::new("test", &files).wrap_for_clients(runtime.clone()).unwrap();
    let handler = Arc::new(WitnessHandler::new(SharedFolder::new(&pair.store)));
    let server = Server::bind(runtime, net, "127.0.0.1:0", handler, ServerConfig::default());
    let server = smol::block_on(server).unwrap();
    let (url, ca) = (format!("https://{}", server.local_address()), files.join("ca.crt"));
    let store = ["--witness", &url, "--witness-ca-cert", ca.to_str().unwrap()];

    run(&[&["recover", &pair.data, "--skip-leader-check"], &store[..]].concat());
    let empty = pair.directory("empty");
    let restore = [&["restore", &pair.backup, &empty], &store[..]].concat();
    assert!(fail(&restore).contains("set --witness-object"));
    assert!(!pair.is_retired());
    run(&[&restore[..], &["--witness-object", OBJECT]].concat());
    assert!(pair.is_retired());
}

/// Ends the process even if the test fails.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn witness_tests_its_directory_and_logs_errors_and_rejected_tokens() {
    let pair = Pair::new();
    let (token, log) = (pair.root.path().join("token"), pair.root.path().join("log"));
    fs::write(&token, "right-secret\n").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
    command.args(["witness", &pair.store, "--listen", "127.0.0.1:0", "--token-file"]).arg(token);
    command.stdout(Stdio::piped()).stderr(fs::File::create(&log).unwrap());
    let mut process = Process(command.spawn().unwrap());
    let line = BufReader::new(process.0.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let client = || HttpWitness::new(Smol::new(), line.rsplit(' ').next().unwrap()).unwrap();
    let error = |client: &HttpWitness| smol::block_on(client.read("a")).unwrap_err().to_string();
    assert!(fs::exists(format!("{}/start-1", pair.store)).unwrap());

    assert!(error(&client()).ends_with("no token is set"));
    let wrong = client().with_token("wrong-secret");
    (1..150).for_each(|_| assert!(error(&wrong).ends_with("check the token")));
    fs::remove_dir_all(&pair.store).unwrap();
    assert!(error(&client().with_token("right-secret")).contains("503"));

    let log = fs::read_to_string(log).unwrap();
    let count = |text: &str| log.matches(text).count();
    assert_eq!((count("without a token"), count("with a wrong token")), (1, 10), "{log}");
    assert!(log.contains("127.0.0.1:") && !log.contains("secret"), "{log}");
    assert!(log.contains(&format!("has failed error={}", pair.store)), "{log}");
}

#[test]
fn witness_needs_a_token_beyond_loopback() {
    let pair = Pair::new();
    let error = |more: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_kontiki"));
        // No machine has this address, so the test could never open a port.
        command.args(["witness", &pair.store, "--listen", "192.0.2.1:4650"]).args(more);
        String::from_utf8(command.output().unwrap().stderr).unwrap()
    };
    assert!(error(&[]).contains("set --token-file"));

    let file = pair.directory("token") + "/token";
    fs::write(&file, "#TODO\n").unwrap();
    assert!(error(&["--token-file", &file]).contains("without a comment"));
}
