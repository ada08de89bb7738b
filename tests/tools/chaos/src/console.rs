//! Opens the web console of a real cluster in Chromium while servers fail.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::kv::{Client, Condition};
use crate::replace::add;
use crate::server::{self, Server};
use crate::wall::pause;

pub(crate) fn run() -> Result<(), String> {
    println!("== console: servers fail while the page is open");
    server::build()?;
    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    let mut cluster = Vec::new();
    for number in 0..3 {
        add(&mut cluster, number, directory.path())?;
    }
    let profile = directory.path().join("chromium");
    let healthy = [r#"<dd id="leader">n0 "#, r#"<dd id="tolerated" class="">1</dd>"#];
    wait_for(&cluster[1], &healthy, &profile)?;
    let kv = Client::new(Duration::from_secs(6));
    signal(&cluster[2], "STOP")?;
    for _ in 0..100 {
        kv.put(&cluster[1].http, "key", "value", &Condition::Always);
    }
    let behind = [" entries behind</td>", "<li>n2 does not respond.</li>"];
    wait_for(&cluster[1], &behind, &profile)?;
    signal(&cluster[2], "CONT")?;
    wait_for(&cluster[1], &healthy, &profile)?;
    cluster[2].kill();
    let failed = ["<li>n2 does not respond.</li>", r#"<dd id="tolerated" class="bad">0</dd>"#];
    wait_for(&cluster[1], &failed, &profile)?;
    kv.remove_peer(&cluster[1].http, &cluster[2].peer)?;
    let removed = ["the membership has changed: 2 voters, 0 learners"];
    wait_for(&cluster[1], &removed, &profile)?;
    cluster[0].kill();
    let no_leader = [
        "<li>This server is not ready: waiting for a leader.</li>",
        "<li>This server reaches no quorum of the voters.</li>",
        "<li>n0 does not respond.</li>",
        r#"<dd id="leader">none</dd>"#,
        r#"<dd id="tolerated" class="">unknown</dd>"#,
    ];
    wait_for(&cluster[1], &no_leader, &profile)?;
    cluster[1].kill();
    Ok(())
}

/// Sends a signal to the process of a server.
fn signal(server: &Server, name: &str) -> Result<(), String> {
    let process = server.child.as_ref().ok_or("the server is not running")?.id().to_string();
    let status = Command::new("kill").args(["-s", name, &process]).status();
    let is_sent = status.map_err(|error| format!("running kill: {error}"))?.success();
    if is_sent { Ok(()) } else { Err(format!("no signal could be sent to {}", server.name)) }
}

/// Loads the console of a server until it contains all texts.
fn wait_for(server: &Server, texts: &[&str], profile: &Path) -> Result<(), String> {
    for _ in 0..20 {
        let page = open(server, profile)?;
        if texts.iter().all(|text| page.contains(text)) {
            return Ok(());
        }
        pause(500);
    }
    Err(format!("the console of {} does not contain {texts:?}", server.name))
}

/// Returns the page after its script has run for three seconds.
fn open(server: &Server, profile: &Path) -> Result<String, String> {
    let mut command = Command::new("chromium");
    command.args(["--headless=new", "--enable-logging=stderr", "--dump-dom"]);
    // Chromium does not start as root with its sandbox.
    #[cfg(target_os = "linux")]
    command.args(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
    // The browser must contact only the server under test.
    command.args(["--disable-background-networking", "--disable-component-update"]);
    command.args(["--disable-quic", "--disable-sync", "--no-first-run"]);
    command.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*");
    command.arg("--virtual-time-budget=3000");
    command.arg(format!("--user-data-dir={}", profile.display()));
    command.arg(format!("http://{}/ui/raft", server.http));
    let output = command.output().map_err(|error| format!("running chromium: {error}"))?;
    // Errors of the script, and violations of the security policy.
    let messages = String::from_utf8_lossy(&output.stderr);
    if messages.contains(":CONSOLE") {
        return Err(format!("the page reports an error: {messages}"));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
