//! Adapts patches to sources that have changed around them, or have moved.
//!
//! This is a three-way merge with a commit to which the patch applies. git's own merge would report
//! a conflict for each change of an adjacent line, which is the usual reason for a refresh.

use std::ops::Range;
use std::path::Path;
use std::process::Command;

use super::{FOLDER, Patch, absolute};
use crate::project::{read, write};
use crate::steps::output;

/// Rewrites the patches that no longer apply. Returns an error for those that need a person.
pub(super) fn all(patches: &[Patch]) -> Result<(), String> {
    let mut failed = Vec::new();
    for patch in patches {
        let path = patch.path.to_string_lossy();
        if git(&["apply", "--check", "-C1", &path]).is_err() {
            match refresh(&path) {
                Ok(()) => println!("   refreshed {}", patch.name),
                Err(reason) => failed.push(format!("{}: {reason}", patch.name)),
            }
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n")) }
}

fn refresh(patch: &str) -> Result<(), String> {
    let commits = git(&["rev-list", "--max-count=100", "HEAD"])?;
    let base = commits.lines().find_map(|commit| Some((commit, apply(commit, patch).ok()?)));
    let (base, planted) = base.ok_or("the patch applies to no recent commit")?;
    let moves = git(&["diff", "--name-status", "--find-renames", "--diff-filter=R", base])?;
    let text = read(Path::new(patch))?;
    let mut new = text.split("diff --git").next().unwrap_or_default().to_owned();
    for old in git(&["diff", "--name-only", base, &planted])?.lines() {
        let moved = moves.lines().find_map(|line| line.split_once(&format!("\t{old}\t")));
        let file = moved.map_or(old, |(_, to)| to);
        let current = read(Path::new(file))?;
        let (before, now) = (format!("{base}:{old}"), store(&current)?);
        let defect = edits(&diff("-U0", &before, &format!("{planted}:{old}"))?);
        let merged = merge(&current, &edits(&diff("-U0", &before, &now)?), &defect);
        let merged =
            merged.ok_or_else(|| format!("the lines of the defect in {file} have changed"))?;
        let hunks = diff("-U2", &now, &store(&merged)?)?;
        new += &format!("diff --git a/{file} b/{file}\n--- a/{file}\n+++ b/{file}\n{hunks}");
    }
    write(Path::new(patch), &new)
}

/// Replaces a range of lines, which is empty for an insertion.
struct Edit {
    lines: Range<usize>,
    new: Vec<String>,
}

/// Applies `defect` to `current`. Both `changes` and `defect` refer to the same earlier text.
fn merge(current: &str, changes: &[Edit], defect: &[Edit]) -> Option<String> {
    let mut lines: Vec<&str> = current.lines().collect();
    for edit in defect.iter().rev() {
        let mut start = edit.lines.start;
        for change in changes.iter().filter(|change| change.lines.start < edit.lines.end) {
            // A rename keeps the place between two lines.
            let keeps_place = edit.lines.is_empty() && change.lines.len() == change.new.len();
            if change.lines.end > edit.lines.start && !keeps_place {
                return None;
            }
            start = start + change.new.len() - change.lines.len();
        }
        lines.splice(start..start + edit.lines.len(), edit.new.iter().map(String::as_str));
    }
    Some(lines.join("\n") + "\n")
}

/// Parses hunks without context.
fn edits(hunks: &str) -> Vec<Edit> {
    let parse = |hunk: &str| {
        let range = hunk.split(' ').next()?;
        let (first, count) = range.split_once(',').unwrap_or((range, "1"));
        let (first, count): (usize, usize) = (first.parse().ok()?, count.parse().ok()?);
        // An insertion names the line before it.
        let start = first - usize::from(count > 0);
        let new = hunk.lines().filter_map(|line| line.strip_prefix('+')).map(str::to_owned);
        Some(Edit { lines: start..start + count, new: new.collect() })
    };
    format!("\n{hunks}").split("\n@@ -").filter_map(parse).collect()
}

/// Returns the tree of a commit with a patch. The index of the repository does not change.
fn apply(commit: &str, patch: &str) -> Result<String, String> {
    let folder = absolute(FOLDER)?;
    std::fs::create_dir_all(&folder).map_err(|error| error.to_string())?;
    let index = folder.join("index");
    let git =
        |words: &[&str]| output(Command::new("git").env("GIT_INDEX_FILE", &index).args(words));
    git(&["read-tree", commit])?;
    git(&["apply", "--cached", "-C1", patch])?;
    Ok(git(&["write-tree"])?.trim().to_owned())
}

/// Stores a text in git, and returns its hash.
fn store(text: &str) -> Result<String, String> {
    let file = format!("{FOLDER}/text");
    write(Path::new(&file), text)?;
    Ok(git(&["hash-object", "-w", &file])?.trim().to_owned())
}

/// Returns the hunks in which two stored texts differ.
fn diff(context: &str, old: &str, new: &str) -> Result<String, String> {
    let all = git(&["diff", "--no-color", "--no-ext-diff", context, old, new])?;
    Ok(all.split_inclusive('\n').skip_while(|line| !line.starts_with("@@")).collect())
}

fn git(words: &[&str]) -> Result<String, String> {
    output(Command::new("git").args(words))
}

#[cfg(test)]
mod tests {
    use super::{edits, merge};

    /// The earlier text has the lines `a`, `b` and `c`.
    #[test]
    fn defect_follows_changes_around_it_but_not_of_its_own_lines() {
        let (inserts, replaces) = ("@@ -1,0 +2 @@\n+!\n", "@@ -2 +2 @@\n-b\n+!\n");
        let longer = ("x\ny\nb\nc\n", "@@ -1 +1,2 @@\n-a\n+x\n+y\n");
        let renamed = ("A\nB\nc\n", "@@ -1,2 +1,2 @@\n-a\n-b\n+A\n+B\n");
        let removed = ("c\n", "@@ -1,2 +0,0 @@\n-a\n-b\n");
        for ((current, changes), defect, expected) in [
            (longer, inserts, Some("x\ny\n!\nb\nc\n")),
            (longer, replaces, Some("x\ny\n!\nc\n")),
            (renamed, inserts, Some("A\n!\nB\nc\n")),
            (renamed, replaces, None),
            (removed, inserts, None),
        ] {
            assert_eq!(merge(current, &edits(changes), &edits(defect)).as_deref(), expected);
        }
    }
}
