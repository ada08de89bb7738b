//! Builds the book from the Markdown files of the repository, with mdBook and rustdoc.
//!
//! The pages are written to be read in the repository. mdBook therefore receives copies in which
//! the links are adapted. The copies keep their paths, so links between pages need no change.

mod api;
mod check;
mod page;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use self::page::Site;
use crate::package::normalize;
use crate::project::{read, target, write};
use crate::steps::{output, run};

/// Builds the book and the API reference in `target/book/html`, and checks all links of the book.
pub(crate) fn build() -> Result<(), String> {
    output(Command::new("mdbook").arg("--version"))
        .map_err(|_| format!("not run: {INSTALLATION}"))?;

    let files = files_of_repository()?;
    let (summary, chapters) = table_of_contents(&read(Path::new(CONTENTS))?);
    fail_with(unlisted_pages(&files, &chapters))?;

    let directory = target()?.join("book");
    // It does not exist before the first run.
    let _ = fs::remove_dir_all(&directory);
    let rustdoc = api::document(&directory.join("rustdoc"))?;

    let sources = directory.join("src");
    write(&directory.join("book.toml"), include_str!("book.toml"))?;
    write(&directory.join("book.css"), include_str!("book.css"))?;
    write(&sources.join("SUMMARY.md"), &summary)?;
    let mut problems = prepare_pages(&chapters, &files, &rustdoc, &sources)?;

    // mdBook empties its output directory, so the API reference moves there afterwards.
    let html = directory.join("html");
    run(Command::new("mdbook").arg("build").arg(&directory).arg("--dest-dir").arg(&html))?;
    fs::rename(rustdoc, html.join(api::DIRECTORY)).map_err(|error| error.to_string())?;

    for chapter in &chapters {
        let broken = check::broken_links(&html, &chapter.path.with_extension("html"))?;
        let page = chapter.path.display();
        problems.extend(broken.iter().map(|link| format!("{page}: broken link to {link}")));
    }
    println!("The book is in {}", html.join("index.html").display());
    fail_with(problems)
}

struct Chapter {
    title: String,
    /// The path of the page in the repository.
    path: PathBuf,
}

/// Returns the files that git tracks or would add.
fn files_of_repository() -> Result<BTreeSet<PathBuf>, String> {
    let mut list = Command::new("git");
    let listed = output(list.args(["ls-files", "--cached", "--others", "--exclude-standard"]))?;

    // Git also lists deleted files.
    Ok(listed.lines().map(PathBuf::from).filter(|path| path.is_file()).collect())
}

/// Returns the table of contents with paths from the root of the repository, and its chapters.
fn table_of_contents(contents: &str) -> (String, Vec<Chapter>) {
    let mut summary = String::new();
    let mut chapters = Vec::new();
    for line in contents.lines() {
        if let Some((indent, link)) = line.split_once('[')
            && let Some((title, file)) = link.trim_end_matches(')').split_once("](")
        {
            let path = resolve(Path::new(CONTENTS), file);
            summary += &format!("{indent}[{title}]({})\n", with_slashes(&path));
            chapters.push(Chapter { title: title.to_owned(), path });
        } else {
            summary += &format!("{line}\n");
        }
    }
    (summary, chapters)
}

/// Returns a message for each Markdown file that the table of contents lacks.
fn unlisted_pages(files: &BTreeSet<PathBuf>, chapters: &[Chapter]) -> Vec<String> {
    let pages = files.iter().filter(|file| has_extension(file, &["md"]));
    // The Markdown in `src` is generated for rustdoc.
    let pages = pages.filter(|page| !page.starts_with("src") && *page != Path::new(CONTENTS));
    let unlisted = pages.filter(|page| chapters.iter().all(|chapter| chapter.path != **page));
    unlisted.map(|page| format!("{}: add this page to {CONTENTS}", page.display())).collect()
}

/// Writes the pages for mdBook, and the other files to which they link. Returns the links that
/// could not be adapted.
fn prepare_pages(
    chapters: &[Chapter],
    files: &BTreeSet<PathBuf>,
    rustdoc: &Path,
    sources: &Path,
) -> Result<Vec<String>, String> {
    let mut site = Site { files, rustdoc, linked: BTreeSet::new(), problems: Vec::new() };
    for chapter in chapters {
        let text = site.adapt(chapter, &read(&chapter.path)?);
        write(&sources.join(&chapter.path), &text)?;
    }

    for path in &site.linked {
        let copy = sources.join(path);
        if has_extension(path, &IMAGES) {
            fs::create_dir_all(copy.parent().unwrap_or(sources))
                .and_then(|()| fs::copy(path, &copy))
                .map_err(|error| format!("{}: {error}", path.display()))?;
        } else {
            write(Path::new(&format!("{}.html", copy.display())), &listing(path, files))?;
        }
    }
    Ok(site.problems)
}

/// Returns a web page with the text of a file, or with that of all files in a directory. The
/// repository has no public address to which the book could link instead.
fn listing(path: &Path, files: &BTreeSet<PathBuf>) -> String {
    let mut html = format!("{LISTING_HEAD}<title>{}</title>\n", with_slashes(path));
    for file in files.iter().filter(|file| file.starts_with(path)) {
        let text = read(file).unwrap_or_else(|_| "This is a binary file.".to_owned());
        let escaped = text.replace('&', "&amp;").replace('<', "&lt;");
        html += &format!("<h2>{}</h2>\n<pre>{escaped}</pre>\n", with_slashes(file));
    }
    html
}

/// Returns the path to which a relative link on a page leads.
fn resolve(page: &Path, link: &str) -> PathBuf {
    normalize(&page.with_file_name(link))
}

fn with_slashes(path: &Path) -> String {
    path.to_string_lossy().replace('\\', "/")
}

fn has_extension(path: &Path, extensions: &[&str]) -> bool {
    extensions.iter().any(|extension| path.extension().is_some_and(|own| own == *extension))
}

fn fail_with(problems: Vec<String>) -> Result<(), String> {
    if problems.is_empty() { Ok(()) } else { Err(problems.join("\n")) }
}

const CONTENTS: &str = "docs/SUMMARY.md";
const IMAGES: [&str; 2] = ["png", "svg"];
const INSTALLATION: &str =
    "needs mdBook (cargo install --locked mdbook; conda-forge: micromamba install mdbook)";
const LISTING_HEAD: &str = "<!DOCTYPE html>\n<meta charset=\"utf-8\">\n\
    <style>:root { color-scheme: light dark; font-family: sans-serif; margin: 1em }</style>\n";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chapters_are_relative_to_the_repository() {
        let (summary, _) = table_of_contents("# Part\n[A](../README.md)\n  - [B](guide/b.md)\n");
        assert_eq!(summary, "# Part\n[A](README.md)\n  - [B](docs/guide/b.md)\n");
    }

    #[test]
    fn page_outside_of_the_table_of_contents_is_reported() {
        let (_, chapters) = table_of_contents("- [A](a.md)\n");
        let files = ["docs/a.md", "docs/b.md", "docs/c.svg", CONTENTS, "src/guide/links.md"];

        let problems = unlisted_pages(&files.map(PathBuf::from).into(), &chapters);
        assert_eq!(problems, ["docs/b.md: add this page to docs/SUMMARY.md"]);
    }
}
