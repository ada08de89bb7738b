//! Runs the pair of `examples/s3_witness` against SeaweedFS, and kills each server in turn.

use std::process::{Child, Command};

use super::{command, directory, install, isolated, spawn, until};
use crate::project::{read, target};
use crate::steps::{cargo_command, output, run};

pub(crate) fn check() -> Result<(), String> {
    isolated("s3", prepare, test)
}

fn prepare() -> Result<(), String> {
    install("weed", "curl seaweedfs")?;
    let build = "build --quiet --locked --manifest-path examples/s3_witness/Cargo.toml";
    run(cargo_command(build).arg("--target-dir").arg(target()?.join("frameworks")))
}

fn test() -> Result<(), String> {
    let store = "weed server -s3 -dir=. -ip=127.0.0.1 -volume.max=20 -master.volumeSizeLimitMB=16";
    spawn("store.log", command(store)?.env_clear().envs(ENVIRONMENT))?;
    let create = "curl --fail --aws-sigv4 aws:amz:us-east-1:s3 --user dummy:dummy --request PUT
                  --noproxy * http://127.0.0.1:8333/witness";
    until(|| output(&mut command(create)?))?;
    let mut servers = [start(0)?, start(1)?];
    // The survivor leads, so at least the later victims are leaders.
    for victim in [0, 1, 0] {
        next_count(1 - victim, READY)?;
        let before = next_count(victim, READY)?;
        servers[victim]
            .kill()
            .and_then(|()| servers[victim].wait())
            .map_err(|it| it.to_string())?;
        // The first response may be from before the kill.
        next_count(1 - victim, "")?;
        let after = next_count(1 - victim, "")?;
        println!("   the count was {before}, and is {after} without server {victim}");
        if after <= before {
            return Err("acknowledged commands are lost".to_owned());
        }
        servers[victim] = start(victim)?;
    }
    Ok(())
}

fn start(n: usize) -> Result<Child, String> {
    let mut server = Command::new(target()?.join("frameworks/debug/kontiki-s3-witness"));
    server
        .arg(directory()?.join(n.to_string()))
        .args([n, 1 - n].map(|n| format!("127.0.0.1:470{n}")));
    spawn(&format!("{n}.log"), server.env_clear().envs(ENVIRONMENT))
}

/// Waits for a server's next acknowledged command with a state of the witness that begins so.
fn next_count(n: usize, witness: &str) -> Result<u64, String> {
    let log = directory()?.join(format!("{n}.log"));
    let old = read(&log)?.lines().count();
    let count =
        |line: &str| line.strip_prefix("Ok(")?.split_once(&format!("); {witness}"))?.0.parse().ok();
    until(|| read(&log).and_then(|text| text.lines().skip(old).find_map(count).ok_or(text)))
}

const READY: &str = "the witness is ready";
const ENVIRONMENT: [(&str, &str); 6] = [
    ("AWS_ACCESS_KEY_ID", "dummy"),
    ("AWS_ALLOW_HTTP", "true"),
    ("AWS_BUCKET", "witness"),
    ("AWS_ENDPOINT", "http://127.0.0.1:8333"),
    ("AWS_REGION", "us-east-1"),
    ("AWS_SECRET_ACCESS_KEY", "dummy"),
];
