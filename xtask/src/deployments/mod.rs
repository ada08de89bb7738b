//! Tries the deployments of the guide with real outside software. The servers run in namespaces of
//! their own, where they reach only loopback, and end together with the test.

pub(crate) mod image;
pub(crate) mod kubernetes;
pub(crate) mod s3;

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use crate::project::target;
use crate::steps::{output, run};

type Step = fn() -> Result<(), String>;

/// Runs `prepare`, and then this command of xtask again, which runs `test` in the namespaces.
fn isolated(name: &str, prepare: Step, test: Step) -> Result<(), String> {
    if std::env::var_os(INSIDE).is_some() {
        return run(&mut command("ip link set lo up")?).and_then(|()| test());
    }
    let unshare = || {
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "--pid", "--mount-proc", "--kill-child"]);
        unshare
    };
    output(unshare().args(["ip", "link"]))
        .map_err(|_| "not run: needs Linux, root and iproute2")?;
    // It does not exist before the first run.
    let _ = fs::remove_dir_all(directory()?);
    fs::create_dir_all(directory()?).map_err(|error| error.to_string())?;
    let xtask = std::env::current_exe().map_err(|error| error.to_string())?;
    prepare()?;
    run(unshare().arg(xtask).arg(name).env(INSIDE, "1"))
}

/// Installs programs from conda-forge, unless an earlier run has installed `program`.
fn install(program: &str, packages: &str) -> Result<(), String> {
    if programs()?.join("bin").join(program).exists() {
        return Ok(());
    }
    let verb = if programs()?.join("conda-meta").exists() { "install" } else { "create" };
    let line = format!("micromamba {verb} -qy --override-channels -c conda-forge {packages} -p");
    run(command(&line)?.arg(programs()?))
        .map_err(|_| format!("not run: micromamba is missing, or cannot install {packages}"))
}

/// Returns a command that runs in [`directory`], and prefers the installed programs.
fn command(line: &str) -> Result<Command, String> {
    let mut words = line.split_whitespace();
    let name = words.next().ok_or("no program")?;
    let installed = Some(programs()?.join("bin").join(name)).filter(|path| path.exists());
    let mut command = Command::new(installed.unwrap_or_else(|| name.into()));
    command.args(words).current_dir(directory()?);
    Ok(command)
}

/// Starts a server whose output goes to the file `log`.
fn spawn(log: &str, command: &mut Command) -> Result<Child, String> {
    let log = File::create(directory()?.join(log));
    let child = log.and_then(|log| command.stderr(log.try_clone()?).stdout(log).spawn());
    child.map_err(|error| format!("{command:?}: {error}"))
}

/// Repeats an attempt until it succeeds. The limit only detects a hang.
#[expect(clippy::disallowed_methods, reason = "waits for real processes")]
fn until<T>(mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    for _ in 0..MAX_ATTEMPTS {
        if let Ok(result) = attempt() {
            return Ok(result);
        }
        std::thread::sleep(Duration::from_secs(1));
    }
    attempt()
}

/// Returns the directory with the data and the logs of the last run.
fn directory() -> Result<PathBuf, String> {
    Ok(target()?.join("deployments/run"))
}

fn programs() -> Result<PathBuf, String> {
    Ok(target()?.join("deployments/programs"))
}

const INSIDE: &str = "XTASK_IN_NAMESPACES";
const MAX_ATTEMPTS: u32 = 180;
