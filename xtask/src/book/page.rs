//! Adapts a page of the repository to the book.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::{CONTENTS, Chapter, IMAGES, api, has_extension, resolve};

/// What the pages can link to, and what they have linked to so far.
pub(super) struct Site<'a> {
    /// The files of the repository.
    pub(super) files: &'a BTreeSet<PathBuf>,
    /// The directory with rustdoc's output.
    pub(super) rustdoc: &'a Path,
    /// The files and directories that the book needs besides its pages.
    pub(super) linked: BTreeSet<PathBuf>,
    pub(super) problems: Vec<String>,
}

impl Site<'_> {
    /// Returns the text of a page for mdBook.
    pub(super) fn adapt(&mut self, chapter: &Chapter, text: &str) -> String {
        // rustdoc supplies the title of the crate's front page, whose sections are on level 1.
        let has_title = text.starts_with("# ");
        let mut adapted =
            if has_title { String::new() } else { format!("# {}\n\n", chapter.title) };

        let mut is_code = false;
        for line in text.lines() {
            if line.trim_start().starts_with("```") {
                is_code = !is_code;
                // mdBook hides the lines with `#` only if the block names the language.
                adapted += &line.replace("```no_run", "```rust,no_run");
            } else if is_code {
                adapted += line;
            } else if line.starts_with('#') {
                adapted += if has_title { "" } else { "#" };
                adapted += line;
            } else if let Some(rest) = line.strip_prefix('[')
                && let Some((label, target)) = rest.split_once("]: ")
            {
                adapted += &format!("[{label}]: {}", self.definition(&chapter.path, label, target));
            } else {
                adapted += &self.prose(&chapter.path, line, text);
            }
            adapted.push('\n');
        }
        adapted
    }

    /// Returns the target of a label. A path of the API leads to rustdoc instead of its source.
    fn definition(&mut self, page: &Path, label: &str, target: &str) -> String {
        if label.split([':', '#']).next() != Some("crate") {
            return self.target(page, target);
        }

        let Some(address) = api::address(self.rustdoc, label) else {
            self.problems.push(format!("{}: the API has no {label}", page.display()));
            return self.target(page, target);
        };
        format!("{}{}/{address}", path_to_root(page), api::DIRECTORY)
    }

    /// Adapts a line of text, which may contain code in backquotes.
    fn prose(&mut self, page: &Path, line: &str, whole_page: &str) -> String {
        let mut adapted = String::new();
        let mut is_in_link = false;
        let mut rest = line;
        while let Some((text, quoted)) = rest.split_once('`')
            && let Some((code, after)) = quoted.split_once('`')
        {
            adapted += &self.text(page, text, whole_page);
            if let Some(last_bracket) = text.rmatches(['[', ']']).next() {
                is_in_link = last_bracket == "[";
            }
            adapted += &if is_in_link { format!("`{code}`") } else { self.code(page, code) };
            rest = after;
        }
        adapted + &self.text(page, rest, whole_page)
    }

    /// Adapts the inline links in a text, and checks that the page defines its labels.
    fn text(&mut self, page: &Path, text: &str, whole_page: &str) -> String {
        for (label, _) in text.split("][").skip(1).filter_map(|rest| rest.split_once(']')) {
            if !whole_page.contains(&format!("\n[{label}]: ")) {
                self.problems.push(format!("{}: the label {label} has no target", page.display()));
            }
        }

        let mut adapted = String::new();
        let mut rest = text;
        while let Some((before, link)) = rest.split_once("](")
            && let Some((target, after)) = link.split_once(')')
        {
            adapted += &format!("{before}]({})", self.target(page, target));
            rest = after;
        }
        adapted + rest
    }

    /// Makes a link of a quoted path. The guide names files that way if rustdoc cannot link them.
    fn code(&mut self, page: &Path, code: &str) -> String {
        // `Cargo.toml` or `src/lib.rs` can also mean a file of the reader's own project.
        let is_ambiguous =
            code.starts_with("src/") || !code.contains('/') && !code.ends_with(".md");
        if !is_ambiguous && code != CONTENTS && self.files.contains(Path::new(code)) {
            let link = path_to_root(page) + code;
            format!("[`{code}`]({})", self.target(page, &link))
        } else {
            format!("`{code}`")
        }
    }

    /// Returns the target of a link in the book, and notes the file that the book needs for it.
    fn target(&mut self, page: &Path, link: &str) -> String {
        let path = resolve(page, link);
        let exists = self.files.iter().any(|file| file.starts_with(&path));
        // mdBook adapts links to pages, and the final check reports links to missing files.
        if !exists || has_extension(&path, &["md"]) {
            return link.to_owned();
        }

        let is_image = has_extension(&path, &IMAGES);
        self.linked.insert(path);
        if is_image { link.to_owned() } else { format!("{}.html", link.trim_end_matches('/')) }
    }
}

fn path_to_root(page: &Path) -> String {
    "../".repeat(page.components().count() - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_to_other_files_lead_to_listings() {
        let (text, _) = adapt("# A\n[a](../src/lib.rs) [`b`](../src/) ![c](c.png) [d](d.md#e)\n");
        let links = "[a](../src/lib.rs.html) [`b`](../src.html) ![c](c.png) [d](d.md#e)";
        assert_eq!(text, format!("# A\n{links}\n"));
    }

    #[test]
    fn quoted_paths_become_links_outside_of_links_and_code() {
        let unchanged = "# A\n[in `docs/d.md`](d.md) `src/lib.rs`\n```sh\n`docs/d.md`\n```\n";
        assert_eq!(adapt(unchanged).0, unchanged);
        assert_eq!(adapt("# A\n`docs/d.md`\n").0, "# A\n[`docs/d.md`](../docs/d.md)\n");
    }

    #[test]
    fn page_without_a_title_gets_that_of_its_chapter() {
        let (text, _) = adapt("Text\n# Section\n```no_run\n# hidden\n```\n");
        assert_eq!(text, "# Title\n\nText\n## Section\n```rust,no_run\n# hidden\n```\n");
    }

    #[test]
    fn api_labels_lead_to_rustdoc() {
        let (text, _) = adapt("# A\n[crate#features]: ../src/lib.rs\n");
        assert_eq!(text, "# A\n[crate#features]: ../api/kontiki/index.html#features\n");
    }

    #[test]
    fn unknown_labels_and_items_are_reported() {
        let (_, problems) = adapt("# A\n[a][b] `c[0][1]`\n\n[crate::No]: ../src/lib.rs\n");
        let expected =
            ["docs/a.md: the label b has no target", "docs/a.md: the API has no crate::No"];
        assert_eq!(problems, expected);
    }

    /// Returns the adapted text of `docs/a.md`, and the problems.
    fn adapt(text: &str) -> (String, Vec<String>) {
        let files = ["docs/c.png", "docs/d.md", "src/lib.rs"].map(PathBuf::from);
        let mut site = Site {
            files: &files.into(),
            rustdoc: Path::new("no-such-directory"),
            linked: BTreeSet::new(),
            problems: Vec::new(),
        };
        let chapter = Chapter { title: "Title".to_owned(), path: PathBuf::from("docs/a.md") };
        (site.adapt(&chapter, text), site.problems)
    }
}
