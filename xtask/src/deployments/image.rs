//! Builds the Dockerfile of `examples/flags` with buildah, and runs three containers.
//!
//! It needs no registry: both base images come from debootstrap, and the first one borrows the Rust
//! of this machine. The containers are isolated by `chroot`, and share one network.

use std::path::PathBuf;
use std::process::{Child, Command};

use serde_json::Value;

use super::{command, directory, isolated, spawn, until};
use crate::project::{read, target};
use crate::steps::{cargo, output, run};

pub(crate) fn check() -> Result<(), String> {
    isolated("image", prepare, test)
}

fn prepare() -> Result<(), String> {
    if ["buildah", "curl", "debootstrap"]
        .iter()
        .any(|it| Command::new(it).arg("--version").output().is_err())
    {
        return Err("not run: needs `apt-get install buildah curl debootstrap`".to_owned());
    }
    for (image, options) in
        [("debian:trixie-slim", ""), ("rust:1-trixie", "--include=gcc,libc6-dev")]
    {
        if output(&mut buildah(&format!("inspect --type=image {image}"))?).is_ok() {
            continue;
        }
        let base = output(&mut buildah("from scratch")?)?;
        let root = output(&mut buildah(&format!("mount {base}"))?)?;
        output(
            command(&format!("debootstrap --variant=minbase {options} trixie"))?.arg(root.trim()),
        )?;
        let variables = "--env=PATH=/rust/bin:/usr/local/bin:/usr/bin --env=CARGO_HOME=/cargo";
        output(&mut buildah(&format!("config {variables} --env=CARGO_NET_OFFLINE=true {base}"))?)?;
        output(&mut buildah(&format!("commit --rm {base} {image}"))?)?;
    }
    cargo("fetch --locked")
}

fn test() -> Result<(), String> {
    build()?;
    let image = output(&mut buildah("inspect --type=image flags")?)?;
    let image: Value = serde_json::from_str(&image).map_err(|error| error.to_string())?;
    let program = image["OCIv1"]["config"]["Entrypoint"][0].as_str().ok_or("no entry point")?;
    // The image requires a volume on another device than its root.
    for n in 0..3 {
        run(&mut command(&format!("mount --mkdir -t tmpfs -o uid=10001,mode=700 volume {n}"))?)?;
    }
    let mut servers = (0..3).map(|n| start(n, program)).collect::<Result<Vec<_>, _>>()?;
    let volume = format!("--volume={}/0:/data", directory()?.display());
    output(buildah("run")?.arg(volume).args("flags-0 -- kontiki data init /data".split(' ')))?;

    let curl = |options: String| {
        until(|| output(&mut command(&format!("curl -fsS --noproxy * {options}"))?))
    };
    curl("-X PUT -H Content-Type:application/json -d true 127.0.0.10:8080/flags/a".to_owned())?;
    for (n, server) in servers.iter_mut().enumerate() {
        let check = format!("kontiki may-stop --address=http://flags-{n}:8080 --token=dummy");
        until(|| output(&mut buildah(&format!("run flags-{n} -- {check}"))?))?;
        let id = read(&directory()?.join(format!("{n}/pid")))?;
        run(Command::new("sh").args(["-c", &format!("kill -TERM {id}")]))?;
        if !server.wait().is_ok_and(|status| status.success()) {
            return Err(format!("container {n} has not shut down regularly"));
        }
        *server = start(n, program)?;
        if curl(format!("127.0.0.1{n}:8080/flags/a"))? != "true" {
            return Err(format!("container {n} has lost its data"));
        }
        println!("   container {n} was replaced");
    }
    output(&mut buildah("rm --all")?).and_then(|_| output(&mut buildah("rmi flags")?)).map(drop)
}

fn build() -> Result<(), String> {
    let rust = output(Command::new("rustc").args(["--print", "sysroot"]))?;
    let home = std::env::var_os("CARGO_HOME")
        .map(PathBuf::from)
        .or_else(|| Some(std::env::home_dir()?.join(".cargo")));
    let registry = home.ok_or("Cargo has no home")?.join("registry");
    let file = "--file=examples/flags/deploy/Dockerfile";
    let mut build = buildah(&format!("build --pull-never {LIMITS} {file} --tag=flags"))?;
    build.arg(format!("--volume={}:/rust:ro", rust.trim()));
    build.arg(format!("--volume={}:/cargo/registry", registry.display()));
    run(build.arg(".").current_dir("."))
}

/// Starts a new container with the volume of server `n`.
fn start(n: usize, program: &str) -> Result<Child, String> {
    // There is none at the first start.
    let _ = output(&mut buildah(&format!("rm flags-{n}"))?);
    let hosts = [0, 1, 2].map(|n| format!("--add-host=flags-{n}:127.0.0.1{n}")).join(" ");
    output(&mut buildah(&format!("from --pull-never {LIMITS} {hosts} --name=flags-{n} flags"))?)?;
    // Otherwise, buildah prefers a new volume to the given one.
    output(&mut buildah(&format!("config --volume=/data- flags-{n}"))?)?;
    let script = format!(
        "echo $$ > /data/pid; exec {program} --http=127.0.0.1{n}:8080 --listen=127.0.0.1{n}:4647 \
         --advertise=flags-{n}:4647 --cluster=flags-0:4647,flags-1:4647,flags-2:4647"
    );
    let mut container =
        buildah("run --env=FLAGS_OPERATOR_TOKEN=dummy --env=FLAGS_SECRET=a-dummy-of-the-test")?;
    container.arg(format!("--volume={}/{n}:/data", directory()?.display()));
    spawn(&format!("{n}.log"), container.args([&format!("flags-{n}"), "--", "sh", "-c", &script]))
}

/// Returns a command with a storage of its own, so that no image of the user is touched.
fn buildah(line: &str) -> Result<Command, String> {
    let (mut buildah, storage) =
        (command("buildah --storage-driver=vfs")?, target()?.join("deployments/images"));
    buildah.arg("--root").arg(&storage).arg("--runroot").arg(storage.join("run"));
    buildah.args(line.split_whitespace()).env("BUILDAH_ISOLATION", "chroot");
    Ok(buildah)
}

/// The defaults are higher than a process may usually set.
const LIMITS: &str = "--ulimit=nofile=4096:4096 --ulimit=nproc=4096:4096";
