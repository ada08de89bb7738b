//! Planted defects in patch files. All of them are applied to one copy of the sources, and the
//! environment variable `PLANTED` selects the active one. The simulator or a test must find it.
//!
//! A patch file begins with a header of `Name: value` lines:
//!
//! - `Defect`: a description.
//! - `Found by`: the invariants that may find it, separated by commas, or `tests`.
//! - `Search`: arguments of `cargo xtask sim seeds` that select the runs, or those of
//!   `cargo xtask test` that select the tests.
//!
//! Each change is a branch with the condition `crate::planted::is("NAME")`, or `kontiki::…` in
//! other crates.

mod refresh;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use serde_json::Value;

use crate::project::{read, write};
use crate::sim::program;
use crate::steps::{OPTIMIZED, cargo_command, output, run};

/// Fails if the patches do not apply to the current sources, or one of them is incomplete.
pub(crate) fn check(options: &[&str]) -> Result<(), String> {
    let patches = Patch::all()?;
    match options {
        [] => {}
        ["--refresh"] => refresh::all(&patches)?,
        _ => return Err("expected patches [--refresh]".to_owned()),
    }
    Copy::with(&patches)?;
    println!("   {} patches apply", patches.len());
    Ok(())
}

/// Builds the simulator with all planted defects.
pub(crate) fn build() -> Result<(), String> {
    Copy::with(&Patch::all()?)?.build_simulator()
}

/// How a defect is found.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Way {
    /// With its saved case.
    Saved,
    /// With new seeds or tests.
    Fresh,
    /// With new seeds. The case that finds it is reduced and saved.
    Record,
}

/// Checks that each defect is found, or the one selected by `--only`. The defects that only tests
/// find need another build, so only `--fresh` tries them.
pub(crate) fn find(options: &[&str]) -> Result<(), String> {
    let (way, options) = match options {
        ["--fresh", others @ ..] => (Way::Fresh, others),
        ["--record", others @ ..] => (Way::Record, others),
        others => (Way::Saved, others),
    };
    let mut patches = Patch::all()?;
    let copy = Copy::with(&patches)?;
    match options {
        [] => patches.retain(|patch| match way {
            Way::Saved => !patch.needs_tests(),
            Way::Fresh => true,
            Way::Record => !patch.needs_tests() && !patch.saved_case().exists(),
        }),
        ["--only", name] => patches.retain(|patch| patch.name == *name),
        _ => return Err("expected mutants [--fresh|--record] [--only NAME]".to_owned()),
    }
    if patches.is_empty() {
        return Err("there is no such defect".to_owned());
    }
    copy.build_simulator()?;
    let not_found = find_all(&patches, &copy, way)?;
    if not_found.is_empty() { Ok(()) } else { Err(format!("not found: {}", not_found.join(", "))) }
}

/// Uses two threads, because a run needs only one. Returns the defects that were not found.
#[expect(clippy::disallowed_methods, reason = "measures real time for its user")]
fn find_all(patches: &[Patch], copy: &Copy, way: Way) -> Result<Vec<String>, String> {
    let (next, not_found) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || {
        while let Some(patch) = patches.get(next.fetch_add(1, Ordering::Relaxed)) {
            let began = Instant::now();
            let found = patch.find(copy, way);
            let (Ok(how) | Err(how)) = &found;
            println!("{}: {how} ({} s)", patch.name, began.elapsed().as_secs());
            if found.is_err()
                && let Ok(mut not_found) = not_found.lock()
            {
                not_found.push(patch.name.clone());
            }
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(work);
        work();
    });
    not_found.into_inner().map_err(|error| error.to_string())
}

/// A planted defect.
struct Patch {
    name: String,
    path: PathBuf,
    found_by: Vec<String>,
    search: Vec<String>,
}

impl Patch {
    fn all() -> Result<Vec<Self>, String> {
        let listed = fs::read_dir(PATCHES).map_err(|error| format!("{PATCHES}: {error}"))?;
        let mut paths: Vec<PathBuf> = listed.filter_map(|entry| Some(entry.ok()?.path())).collect();
        paths.sort();
        paths.into_iter().map(Self::read).collect()
    }

    fn read(path: PathBuf) -> Result<Self, String> {
        let text = read(&path)?;
        let header = |name: &str| {
            let head = text.lines().take_while(|line| !line.starts_with("diff "));
            let value = head.filter_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).next();
            value.ok_or_else(|| format!("{}: the header has no `{name}`", path.display()))
        };
        header("Defect")?;
        let found_by = header("Found by")?.split(", ").map(str::to_owned).collect();
        let search = header("Search")?.split(' ').map(str::to_owned).collect();
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        // Otherwise, it would be active in all runs, or in none.
        if !text.contains(&format!("planted::is(\"{name}\")")) {
            return Err(format!("{}: no change has the condition of the patch", path.display()));
        }
        Ok(Self { name, path, found_by, search })
    }

    fn needs_tests(&self) -> bool {
        self.found_by == ["tests"]
    }

    fn find(&self, copy: &Copy, way: Way) -> Result<String, String> {
        if self.needs_tests() {
            return self.find_with_tests(copy);
        }
        if way == Way::Saved {
            return self.find_with_saved_case();
        }
        let (case, seed) = self.search()?;
        let found = self.violated(&case, seed)?.ok_or("the run cannot be repeated")?;
        if way == Way::Record {
            self.save(&case, seed)?;
        }
        Ok(format!("found by {found}, seed {seed}"))
    }

    /// Each change of the library changes the history of a saved case. Trying the same faults with
    /// a few more seeds compensates for that.
    fn find_with_saved_case(&self) -> Result<String, String> {
        let case = self.saved_case();
        let first = seed_of(&case)?;
        for seed in first..first + MAX_TRIES {
            if let Some(found) = self.violated(&case, seed)? {
                return Ok(format!("found by {found}, {} seeds after the saved one", seed - first));
            }
        }
        Err(format!("not found with {MAX_TRIES} seeds: save another case with --record"))
    }

    /// Returns the invariant that a case violates with the defect, if any. Without the defect, the
    /// case must not violate one.
    fn violated(&self, case: &Path, seed: u64) -> Result<Option<String>, String> {
        let violation = replay(case, seed, &self.name)?;
        let Some(invariant) = violation["invariant"].as_str() else { return Ok(None) };
        let is_expected = self.found_by.iter().any(|name| name == invariant);
        match replay(case, seed, "")? {
            Value::Null if is_expected => Ok(Some(invariant.to_owned())),
            Value::Null => {
                Err(format!("seed {seed} violates {invariant} instead: {}", violation["what"]))
            }
            other => Err(format!("seed {seed} also fails without the defect: {other}")),
        }
    }

    /// Runs seeds until one violates an invariant. Returns its case.
    fn search(&self) -> Result<(PathBuf, u64), String> {
        let folder = absolute(FOLDER)?.join("found").join(&self.name);
        let report = folder.join("report.json");
        // Remove the old report, because a failed run does not write one.
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
        let mut seeds = simulator(&self.name)?;
        seeds.arg("seeds").args(&self.search).args(["--jobs", "1"]);
        let ended = seeds.arg("--report").arg(&report).arg("--failures").arg(&folder).output();
        let ended = ended.map_err(|error| error.to_string())?;
        let stderr = String::from_utf8_lossy(&ended.stderr);
        let report = read(&report).map_err(|_| format!("the simulator did not run: {stderr}"))?;
        let report: Value = serde_json::from_str(&report).map_err(|error| error.to_string())?;
        match report["violations"][0]["seed"].as_u64() {
            Some(seed) => Ok((folder.join(format!("{seed}.json")), seed)),
            None => Err(format!("not found in {} seeds", report["seeds"])),
        }
    }

    /// Reduces a case and saves it.
    fn save(&self, case: &Path, seed: u64) -> Result<(), String> {
        let small = case.with_extension("small.json");
        let text = output(simulator(&self.name)?.arg("shrink").arg(case).args(["--runs", "100"]))?;
        fs::write(&small, text).map_err(|error| error.to_string())?;
        let finds = |case: &Path, seed| matches!(self.violated(case, seed), Ok(Some(_)));
        // The smallest case may depend on the random numbers of its seed. Later changes to the
        // library would then break it.
        let is_robust = |case: &Path| (1..MAX_TRIES / 2).any(|more| finds(case, seed + more));
        let both = [&*small, case].into_iter();
        let valid: Vec<&Path> = both.filter(|one| finds(one, seed)).collect();
        let robust = valid.iter().copied().find(|&one| is_robust(one));
        let best = robust.or_else(|| valid.first().copied());
        let best = best.ok_or("the case also fails without the defect")?;
        let case = serde_json::from_str(&read(best)?).map_err(|error| error.to_string())?;
        write(&self.saved_case(), &compact(&case))
    }

    fn saved_case(&self) -> PathBuf {
        Path::new(CASES).join(format!("{}.json", self.name))
    }

    /// Runs tests. One must fail with the defect, and none without it.
    fn find_with_tests(&self, copy: &Copy) -> Result<String, String> {
        let mut tests = cargo_command(&format!("test --quiet {OPTIMIZED}"));
        tests.current_dir(&copy.0).env("CARGO_TARGET_DIR", target()?).env("PLANTED", &self.name);
        let ended = tests.args(&self.search).output().map_err(|error| error.to_string())?;
        let stdout = String::from_utf8_lossy(&ended.stdout);
        // A failed assertion in a destructor aborts the tests before they print a result.
        let has_run = stdout.lines().any(|line| line.starts_with("running "));
        match (ended.status.success(), has_run) {
            (true, _) => Err("no test fails".to_owned()),
            (false, true) => match output(tests.env("PLANTED", "")) {
                Ok(_) => Ok(format!("found by `cargo xtask test {}`", self.search.join(" "))),
                Err(why) => Err(format!("the tests also fail without the defect: {why}")),
            },
            (false, false) => {
                Err(format!("cannot be built: {}", String::from_utf8_lossy(&ended.stderr)))
            }
        }
    }
}

/// Runs a case with another seed and the named defect. Returns the violation, or `null`.
fn replay(case: &Path, seed: u64, defect: &str) -> Result<Value, String> {
    let mut replay = simulator(defect)?;
    let ended = replay.arg("replay").arg(case).args(["--set", &format!("seed={seed}")]).output();
    let ended = ended.map_err(|error| error.to_string())?;
    let stdout = String::from_utf8_lossy(&ended.stdout);
    // The first line is the hash of the run.
    let report = stdout.split_once('\n').and_then(|(_, report)| serde_json::from_str(report).ok());
    let report: Value = report.ok_or_else(|| {
        format!("cannot run {}: {}", case.display(), String::from_utf8_lossy(&ended.stderr))
    })?;
    Ok(report["violation"].clone())
}

/// Formats a case with one line for the options, and one for each fault.
fn compact(case: &Value) -> String {
    let plan = case["plan"].to_string().replace("{\"at_ms\"", "\n{\"at_ms\"");
    format!("{{\"options\":{},\n\"plan\":{plan}}}\n", case["options"])
}

fn seed_of(case: &Path) -> Result<u64, String> {
    let value: Value = serde_json::from_str(&read(case)?).map_err(|error| error.to_string())?;
    value["options"]["seed"].as_u64().ok_or_else(|| format!("{} has no seed", case.display()))
}

/// A copy of the sources. Unchanged files keep their modification time, so that only changed
/// crates are compiled again.
pub(crate) struct Copy(pub(crate) PathBuf);

impl Copy {
    pub(crate) fn of_sources() -> Result<Self, String> {
        let mut list = Command::new("git");
        list.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
        let listed = output(&mut list)?;
        // Git also lists deleted files.
        let names = listed.split_terminator('\0').map(PathBuf::from).filter(|name| name.is_file());
        Self::of(Path::new(""), &names.collect(), "sources")
    }

    /// Copies the named files of a directory.
    fn of(from: &Path, names: &BTreeSet<PathBuf>, to: &str) -> Result<Self, String> {
        let copy = Self(absolute(FOLDER)?.join(to));
        let failed = |error: std::io::Error| format!("{}: {error}", copy.0.display());
        fs::create_dir_all(&copy.0).map_err(failed)?;
        remove_others(&copy.0, names).map_err(failed)?;
        for name in names {
            let to = copy.0.join(name);
            let wanted = fs::read(from.join(name)).map_err(failed)?;
            if fs::read(&to).is_ok_and(|present| present == wanted) {
                continue;
            }
            fs::create_dir_all(to.parent().unwrap_or(&copy.0)).map_err(failed)?;
            fs::write(&to, wanted).map_err(failed)?;
            // With a new time, Cargo would build the engine again, and then all that depends on it.
            if name.starts_with("protoc") {
                let modified = from.join(name).metadata().and_then(|file| file.modified());
                let file = fs::File::options().write(true).open(&to).map_err(failed)?;
                file.set_modified(modified.map_err(failed)?).map_err(failed)?;
            }
        }
        Ok(copy)
    }

    /// Returns a copy with all planted defects, of which none is active.
    fn with(patches: &[Patch]) -> Result<Self, String> {
        let copy = Self::of_sources()?;
        patches.iter().try_for_each(|patch| copy.apply(patch))?;
        let change = |name: &str, change: &dyn Fn(&str) -> Option<String>| {
            let path = copy.0.join(name);
            let changed = change(&read(&path)?).ok_or_else(|| format!("cannot change {name}"))?;
            fs::write(&path, changed).map_err(|error| error.to_string())
        };
        change("src/lib.rs", &|text| Some(format!("{text}{SWITCH}")))?;
        // Cargo would otherwise take the library of the copy for the real one.
        change("Cargo.toml", &|text| {
            let (before, after) = text.split_once("version = \"")?;
            let (version, after) = after.split_once('"')?;
            Some(format!("{before}version = \"{version}+planted\"{after}"))
        })?;
        let mut names = BTreeSet::new();
        list_files(&copy.0, &copy.0, &mut names).map_err(|error| error.to_string())?;
        // In this second copy, a file only changes if its planted defects have changed.
        Self::of(&copy.0, &names, "planted")
    }

    /// Builds the simulator of this copy. It shares the compiled registry crates with the other
    /// builds.
    fn build_simulator(&self) -> Result<(), String> {
        let shared = program()?;
        let folder = shared.ancestors().nth(2).ok_or("there is no target directory")?;
        let mut build = cargo_command("build --quiet --profile sim -p kontiki-sim --features cli");
        run(build.current_dir(&self.0).env("CARGO_TARGET_DIR", folder))?;
        fs::copy(&shared, absolute(SIMULATOR)?).map(drop).map_err(|error| error.to_string())
    }

    fn apply(&self, patch: &Patch) -> Result<(), String> {
        let mut apply = Command::new("git");
        // Without this, git uses the surrounding repository and ignores the paths in the patch.
        apply.current_dir(&self.0).env("GIT_CEILING_DIRECTORIES", absolute(FOLDER)?);
        // Other patches may have changed the lines around a change.
        apply.args(["apply", "-C1"]).arg(absolute(&patch.path)?);
        let applied = output(&mut apply).map(drop);
        applied.map_err(|why| format!("{}: the patch does not apply: {why}", patch.name))
    }
}

/// Removes the files below `folder` that have no name in `names`.
fn remove_others(folder: &Path, names: &BTreeSet<PathBuf>) -> std::io::Result<()> {
    let mut present = BTreeSet::new();
    list_files(folder, folder, &mut present)?;
    for path in present.difference(names).map(|name| folder.join(name)) {
        fs::remove_file(&path)?;
        // Cargo takes an empty folder in `tests/tools` for a broken package. Others stay.
        let parents = path.ancestors().skip(1).take_while(|parent| *parent != folder);
        let _ = parents.map(fs::remove_dir).find(Result::is_err);
    }
    Ok(())
}

/// Adds the names of all files below `folder`, relative to `root`.
fn list_files(root: &Path, folder: &Path, names: &mut BTreeSet<PathBuf>) -> std::io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            list_files(root, &path, names)?;
        } else if let Ok(name) = path.strip_prefix(root) {
            names.insert(name.to_owned());
        }
    }
    Ok(())
}

/// Returns the simulator of the copy, with a defect or (`""`) without.
pub(crate) fn simulator(defect: &str) -> Result<Command, String> {
    let mut simulator = Command::new(absolute(SIMULATOR)?);
    simulator.env("PLANTED", defect);
    Ok(simulator)
}

/// Returns the directory for the tests of the copy. Cargo would take the artifacts of two copies of
/// a workspace for the same.
fn target() -> Result<PathBuf, String> {
    absolute(Path::new(FOLDER).join("target"))
}

fn absolute(path: impl AsRef<Path>) -> Result<PathBuf, String> {
    std::path::absolute(path).map_err(|error| error.to_string())
}

/// The directory of the patch files.
const PATCHES: &str = "tests/tools/sim/mutants/patches";
/// The directory of the saved cases.
const CASES: &str = "tests/tools/sim/mutants";
/// The directory of the copy and its output.
const FOLDER: &str = "target/patches";
/// The simulator with all planted defects.
const SIMULATOR: &str = "target/patches/kontiki-sim";
/// The number of seeds with which a saved case is tried.
const MAX_TRIES: u64 = 20;
/// Selects the active defect.
const SWITCH: &str = r#"
#[allow(missing_docs, clippy::all)]
#[doc(hidden)]
pub mod planted {
    pub fn is(name: &str) -> bool {
        static ACTIVE: std::sync::OnceLock<String> = std::sync::OnceLock::new();
        ACTIVE.get_or_init(|| std::env::var("PLANTED").unwrap_or_default()) == name
    }
}
"#;
