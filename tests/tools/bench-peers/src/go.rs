//! The libraries in Go. The programs in `go/` measure them, and are built on request.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

use crate::Options;
use crate::load::{Load, Run};
use crate::rows::Rows;

/// Measures the program `name`, if the options select this row and it can be built.
pub(crate) fn measure(
    rows: &mut Rows,
    options: &Options,
    system: &'static str,
    name: &'static str,
    load: Load,
) {
    if options.selects(system, load.clients, load.bytes)
        && let Some(program) = build(name)
    {
        rows.measure(options, system, load, || run(&program, load));
    }
}

/// Builds a program once. Returns `None` if that fails, for example because Go is not installed.
pub(crate) fn build(name: &'static str) -> Option<PathBuf> {
    static BUILT: Mutex<BTreeMap<&str, Option<PathBuf>>> = Mutex::new(BTreeMap::new());
    let build = || {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("go").join(name);
        let program = std::env::temp_dir().join(format!("bench-{name}"));
        let mut command = Command::new("go");
        command.arg("build").arg("-o").arg(&program).current_dir(source);
        let is_built = command.status().is_ok_and(|status| status.success());
        if !is_built {
            eprintln!("{name} is not measured, because its program could not be built");
        }
        is_built.then_some(program)
    };
    BUILT.lock().expect("no build panics").entry(name).or_insert_with(build).clone()
}

pub(crate) fn run(program: &Path, load: Load) -> Option<Run> {
    let mut command = Command::new(program);
    command.args(["-clients", &load.clients.to_string(), "-bytes", &load.bytes.to_string()]);
    command.args(["-time", &format!("{}ms", load.time.as_millis())]);
    // Deletes the files also if the program fails.
    let directory = tempfile::tempdir().ok()?;
    let output = command.env("TMPDIR", directory.path()).output().ok()?;
    if !output.status.success() {
        eprintln!("{}", String::from_utf8_lossy(&output.stderr));
        return None;
    }
    let text = String::from_utf8(output.stdout).ok()?;
    let numbers: Vec<f64> = text.lines().last()?.split(' ').flat_map(str::parse).collect();
    let &[rate, p50_us, p99_us, cpu_us] = &numbers[..] else { return None };
    Some(Run { rate, p50_us, p99_us, cpu_us, commands_per_write: f64::NAN })
}
