//! Runs programs for Windows under Wine, in a prefix of their own.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::skipped::SKIPPED;
use super::{MINGW, Program, directory, require};
use crate::project::write;
use crate::steps::run;

/// A prefix whose server runs until this value is dropped.
pub(super) struct Wine {
    prefix: PathBuf,
    /// The directory for the output of each program.
    logs: PathBuf,
}

impl Wine {
    pub(super) fn start() -> Result<Self, String> {
        for program in ["wine", "wineserver"] {
            require(program, "apt-get install --no-install-recommends wine wine64")?;
        }
        let wine = Self { prefix: directory()?.join("wine"), logs: directory()?.join("logs") };
        // Remove the output of an earlier run.
        let _ = fs::remove_dir_all(&wine.logs);
        for path in [&wine.prefix, &wine.logs] {
            fs::create_dir_all(path).map_err(|error| format!("{}: {error}", path.display()))?;
        }
        // The server otherwise ends after each program. The call fails if it is running already.
        let _ = wine.logged("wineserver", wine.command("wineserver").arg("-p60"));
        let booted = wine.logged("wineboot", wine.command("wine").args(["wineboot", "--init"]));
        booted.map_err(|error| format!("not run: Wine does not start: {error}"))?;
        wine.add_random_numbers()?;
        Ok(wine)
    }

    /// Runs the first command of the README.
    pub(super) fn run_demo(&self, programs: &[Program]) -> Result<(), String> {
        let demo = programs.iter().find(|one| one.name == "three_nodes" && !one.is_test);
        let mut command = self.command("wine");
        command.arg(&demo.ok_or("the demo was not built")?.path).args(["--demo", "--port", "0"]);
        // Wine can end with the status 0 after a crash.
        if !self.logged("demo", &mut command)?.contains("finds 100 of 100") {
            return Err(format!("the demo has not finished, see {}", self.logs.display()));
        }
        println!("   demo: ok");
        Ok(())
    }

    /// Runs the tests of one program, apart from those in [`SKIPPED`].
    pub(super) fn run_tests(&self, program: &Program) -> Result<(), String> {
        let command = || {
            let mut command = self.command("wine");
            command.arg(&program.path).current_dir(&program.directory);
            command.env("CARGO_MANIFEST_DIR", &program.directory);
            command
        };
        // Several packages have targets with the same name.
        let package = program.directory.file_name().unwrap_or_default().to_string_lossy();
        let file = program.path.file_stem().unwrap_or_default().to_string_lossy();
        let log = format!("{package}-{file}");
        let listed = self.logged(&log, command().arg("--list"))?;
        let mut tests = command();
        for skipped in SKIPPED.iter().filter(|skipped| skipped.target == program.name) {
            for filter in skipped.tests.iter().filter(|filter| listed.contains(**filter)) {
                println!("   {}: skipped `{filter}`: {}", program.name, skipped.reason);
                tests.args(["--skip", filter]);
            }
        }
        if !listed.contains(": test") {
            return Ok(());
        }
        report(&program.name, &self.logged(&log, &mut tests)?)
    }

    /// Runs `cargo test --doc` for Windows.
    pub(super) fn run_doctests(&self, mut cargo: Command) -> Result<(), String> {
        self.configure(cargo.env("CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER", "wine"));
        report("doctests", &self.logged("doctests", &mut cargo)?)
    }

    /// Adds the library from which `std` gets random numbers, which Wine 8 lacks.
    fn add_random_numbers(&self) -> Result<(), String> {
        let library = self.prefix.join("drive_c/windows/system32/bcryptprimitives.dll");
        if library.exists() {
            return Ok(());
        }
        let source = self.prefix.join("bcryptprimitives.c");
        write(&source, PROCESS_PRNG)?;
        run(Command::new(MINGW).args(["-shared", "-o"]).arg(library).arg(source).arg("-ladvapi32"))
    }

    /// Runs a command with a timeout, and returns its output. The output goes to a file, because
    /// the background processes of Wine would keep a pipe open.
    #[expect(clippy::disallowed_methods, reason = "waits for a real process")]
    fn logged(&self, name: &str, command: &mut Command) -> Result<String, String> {
        let path = self.logs.join(format!("{name}.txt"));
        let failed = |error| format!("{name}: {error}");
        let file = File::create(&path).map_err(failed)?;
        command.stdin(Stdio::null()).stderr(file.try_clone().map_err(failed)?).stdout(file);
        let (mut child, began) = (command.spawn().map_err(failed)?, Instant::now());
        let problem = loop {
            match child.try_wait().map_err(failed)? {
                Some(status) if status.success() => return Ok(read_lossy(&path)),
                Some(status) => break format!("failed with {status}"),
                None if began.elapsed() > TIMEOUT => {
                    child.kill().and_then(|()| child.wait()).map_err(failed)?;
                    break format!("did not end within {TIMEOUT:?}");
                }
                None => std::thread::sleep(Duration::from_millis(20)),
            }
        };
        let text = read_lossy(&path);
        text.lines().filter(|line| !line.ends_with("... ok")).for_each(|line| println!("{line}"));
        Err(format!("{name} {problem}"))
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        self.configure(&mut command);
        command
    }

    fn configure(&self, command: &mut Command) {
        command.env("WINEPREFIX", &self.prefix).env("WINEDEBUG", "-all");
        // No installers for .NET and HTML, no debugger after a crash, and no entries in the menu of
        // the user.
        command.env("WINEDLLOVERRIDES", "mscoree,mshtml=;winedbg.exe,winemenubuilder.exe=d");
    }
}

impl Drop for Wine {
    /// Ends the server and the remaining processes of this prefix, and no others.
    fn drop(&mut self) {
        // The server may have ended already.
        let _ = self.command("wineserver").arg("--kill").status();
    }
}

/// Prints the number of passed tests. Returns an error if the output has no result.
fn report(name: &str, output: &str) -> Result<(), String> {
    let passed = passed_tests(output).ok_or_else(|| format!("{name} ended without a result"))?;
    println!("   {name}: {passed} tests passed");
    Ok(())
}

fn passed_tests(output: &str) -> Option<u32> {
    let results = output.lines().filter_map(|line| line.strip_prefix("test result: ok. "));
    results.filter_map(|rest| rest.split(' ').next()?.parse().ok()).reduce(|a: u32, b| a + b)
}

fn read_lossy(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// The limit for each program, so that a test that hangs does not prevent the others.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// `SystemFunction036` is the exported name of `RtlGenRandom`.
const PROCESS_PRNG: &str = "\
#include <windows.h>
BOOLEAN NTAPI SystemFunction036(PVOID buffer, ULONG length);
__declspec(dllexport) BOOL WINAPI ProcessPrng(PBYTE buffer, SIZE_T length) {
    return SystemFunction036(buffer, (ULONG)length);
}
";

#[cfg(test)]
mod tests {
    use super::passed_tests;

    #[test]
    fn output_without_a_result_is_no_pass() {
        assert_eq!(passed_tests("running 2 tests\ntest a ... ok\n"), None);
        let two = "test result: ok. 2 passed; 0 failed\r\ntest result: ok. 3 passed; 0 failed\n";
        assert_eq!(passed_tests(two), Some(5));
    }
}
