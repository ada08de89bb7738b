//! Saves failing runs, so that they can be repeated.

use std::path::{Path, PathBuf};
use std::{fs, io};

use kontiki_sim::{Case, run_traced};

/// Saves a failing case and the end of its trace under this name.
pub(crate) fn save(folder: &Path, name: &str, case: &Case) {
    match write_files(folder, name, case) {
        Ok(case_path) => eprintln!("repeat it with `replay {}`", case_path.display()),
        Err(error) => eprintln!("{}: {error}", folder.display()),
    }
}

/// Repeats the run to get its trace, and writes both files. Returns the path of the case.
fn write_files(folder: &Path, name: &str, case: &Case) -> io::Result<PathBuf> {
    let (_, lines) = run_traced(&case.options, &case.plan);
    let last_lines = &lines[lines.len().saturating_sub(MAX_SAVED_LINES)..];
    let json = serde_json::to_string_pretty(case)?;

    let case_path = folder.join(format!("{name}.json"));
    fs::create_dir_all(folder)?;
    fs::write(&case_path, json)?;
    fs::write(folder.join(format!("{name}.txt")), last_lines.join("\n"))?;
    Ok(case_path)
}

/// The number of trace lines that are saved for a failure.
const MAX_SAVED_LINES: usize = 2_000;
