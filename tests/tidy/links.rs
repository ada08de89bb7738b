//! Checks the links in all Markdown files. The documentation of the API checks its own.

use std::path::{Component, Path, PathBuf};

use crate::{each, fail_with, has_word, module_of, root, sources};

/// Returns all Markdown files.
pub(crate) fn pages() -> Vec<(PathBuf, String)> {
    let folders = ["cli", "docs", "examples", "protoc", "sqlite", "tests", "transports"];
    sources(
        &[&folders[..], &["CHANGELOG.md", "CONTRIBUTING.md", "README.md", "SECURITY.md"]].concat(),
        ".md",
    )
}

/// Returns the lines outside of code blocks.
fn prose(page: &str) -> impl Iterator<Item = &str> {
    let mut is_code = false;
    page.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

/// Returns the labels and the targets of the lines `[label]: target`.
fn definitions(page: &str) -> impl Iterator<Item = (&str, &str)> {
    prose(page).filter_map(|line| line.strip_prefix('[')?.split_once("]: "))
}

/// Returns the texts between `open` and `close`.
fn between<'a>(page: &'a str, open: &'a str, close: char) -> impl Iterator<Item = &'a str> {
    let after = prose(page).flat_map(move |line| line.split(open).skip(1));
    after.filter_map(move |rest| Some(rest.split_once(close)?.0))
}

fn targets(page: &str) -> impl Iterator<Item = &str> {
    between(page, "](", ')').chain(definitions(page).map(|(_, target)| target))
}

fn has_anchor(page: &str, anchor: &str) -> bool {
    let titles = prose(page).filter(|line| line.starts_with('#'));
    titles.map(|line| line.trim_start_matches('#').trim().to_lowercase()).any(|title| {
        let kept = title.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.collect::<String>().replace(' ', "-") == anchor
    })
}

/// Returns the path of a link in the repository.
fn resolve(page: &Path, link: &str) -> PathBuf {
    page.with_file_name(link).components().fold(PathBuf::new(), |mut path, part| {
        match part {
            Component::ParentDir if path.file_name().is_some() => _ = path.pop(),
            part => path.push(part),
        }
        path
    })
}

/// Returns the relative links whose file or heading does not exist, and labels without a target.
fn broken_links(path: &Path, page: &str) -> Vec<String> {
    let root = root();
    let works = |link: &str| match link.split_once('#') {
        Some(("", anchor)) => has_anchor(page, anchor),
        Some((file, anchor)) => std::fs::read_to_string(root.join(resolve(path, file)))
            .is_ok_and(|other| has_anchor(&other, anchor)),
        None => root.join(resolve(path, link)).exists(),
    };
    let links = targets(page).filter(|link| !link.starts_with("https://"));
    let labels = between(page, "][", ']');
    let undefined = labels.filter(|label| definitions(page).all(|(known, _)| known != *label));
    links.filter(|link| !works(link)).chain(undefined).map(str::to_owned).collect()
}

fn is_in_the_guide(path: &Path) -> bool {
    path.starts_with("docs/guide") || path == Path::new("docs/operator-api.md")
}

#[test]
fn relative_links_work() {
    each(pages(), broken_links);
    let page = "# A title\n[a](#a-title) [b](#other) [c](../README.md#limitations) [d](no.md) \
                [e](../README.md#no) [f][g] [h][i] [j](crate::Node)\n\n[g]: guide/no.md\n";
    let broken = ["#other", "no.md", "../README.md#no", "crate::Node", "guide/no.md", "i"];
    assert_eq!(broken_links(Path::new("docs/page.md"), page), broken);
}

/// Returns the file of a page, for a label such as `membership#anchor`.
fn file_of(label: &str) -> Option<PathBuf> {
    let name = label.split('#').next()?;
    let guide = include_str!("../../src/guide.rs");
    let file = guide.split_once(&format!(" {name} => \""))?.1.split('"').next()?;
    Some(resolve(Path::new("docs/guide/README.md"), file))
}

/// Returns whether a source file is the module, or declares the item, that a path of the API names.
fn defines(file: &Path, item: &str) -> bool {
    let path = item.split(['#', '(']).next().unwrap();
    let name = path.rsplit("::").next().unwrap();
    let module = if name == "crate" { "lib" } else { name };
    let source = std::fs::read_to_string(root().join(file)).unwrap_or_default();
    module_of(file).last().is_some_and(|last| last == module) || declares(&source, path)
}

/// Returns whether source code declares the last name of a path. A use of the name is not enough.
fn declares(source: &str, path: &str) -> bool {
    let mut names = path.rsplit("::");
    let name = names.next().unwrap();
    let Some(owner) = names.next().filter(|owner| owner.starts_with(char::is_uppercase)) else {
        return source.lines().any(|line| line.starts_with("pub ") && declared(line) == Some(name));
    };

    // A member is in a block that begins with a line such as `impl Node {` or `pub enum Role {`.
    let mut is_in_owner = false;
    let mut is_in_enum = false;
    source.lines().any(|line| {
        if line.starts_with("impl") || line.starts_with("pub ") {
            is_in_owner = has_word(line, owner);
            is_in_enum = line.starts_with("pub enum ");
        } else if line == "}" {
            is_in_owner = false;
        }
        let is_variant = is_in_enum && words(line).next() == Some(name);
        is_in_owner && (is_variant || declared(line) == Some(name))
    })
}

/// Returns the name of the item or of the public field that a line declares.
fn declared(line: &str) -> Option<&str> {
    let keywords = ["async", "const", "enum", "fn", "mod", "pub", "struct", "trait", "type"];
    let first_word = line.split_whitespace().next()?;
    if !keywords.contains(&first_word) {
        return None;
    }
    words(line).find(|word| !keywords.contains(word))
}

/// Returns the words of a line before its comment.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let code = line.split("//").next().unwrap();
    code.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

#[test]
fn use_of_a_name_is_no_declaration() {
    let source = "\
pub use crate::Config;
pub enum Role {
    Voter,
}
impl Raft {
    pub async fn start(parts: Parts) -> Status {
        Role::Learner
    }
    pub fn join(
        address: &str,
    ) {}
}
pub struct Member {
    pub id: NodeId,
}
";
    for path in ["crate::Role", "crate::Role::Voter", "crate::Raft::start", "crate::Member::id"] {
        assert!(declares(source, path), "{path}");
    }
    let used = ["Config", "Parts", "Status", "NodeId", "Role::Learner", "Raft::address"];
    for path in used.into_iter().chain(["Node::start"]) {
        assert!(!declares(source, &format!("crate::{path}")), "{path}");
    }
}

#[test]
fn links_between_pages_work_in_the_repository_and_in_rustdoc() {
    let for_rustdoc = include_str!("../../src/guide/links.md");
    let (_header, for_rustdoc) = for_rustdoc.split_once("\n\n").unwrap();
    let advice = "run `cargo xtask links`";
    let guide: Vec<_> = pages().into_iter().filter(|(path, _)| is_in_the_guide(path)).collect();
    let is_unused = |label: &&str| guide.iter().all(|(_, page)| !page.contains(*label));
    let unused = definitions(for_rustdoc).map(|(label, _)| label).filter(is_unused);
    fail_with(unused.map(|label| format!("no page uses the link {label}; {advice}")).collect());
    each(guide, |path, page| {
        let inline = between(page, "](", ')');
        let inline = inline.filter(|link| link.starts_with("crate::guide") || link.contains(".md"));
        let inline = inline.filter(|link| !link.starts_with("https://"));
        let mut problems: Vec<_> =
            inline.map(|link| format!("{link} needs a label; see src/guide.rs")).collect();
        for (label, target) in definitions(page) {
            let is_api = label.starts_with("crate");
            let line =
                format!("[{label}]: {}{label}\n", if is_api { "" } else { "crate::guide::" });
            if !for_rustdoc.contains(&line) {
                problems.push(format!("src/guide/links.md lacks {label}; {advice}"));
            }
            if is_api {
                problems.extend(
                    (!defines(&resolve(path, target), label))
                        .then(|| format!("{target} does not define {label}")),
                );
            } else if file_of(label) != target.split('#').next().map(|file| resolve(path, file)) {
                problems.push(format!("{target} is not the page {label}"));
            }
        }
        problems
    });
}

/// The address of the repository stands only in the manifest of the workspace.
#[test]
fn no_file_needs_a_public_address() {
    let addresses = [concat!("docs.rs/", "kontiki"), concat!("github.com/", "kontiki")];
    each([pages(), crate::rust()].concat(), |_, text| {
        let found = addresses.into_iter().filter(|address| text.contains(address));
        found.map(str::to_owned).collect()
    });
}

/// Returns the files that the table with this header links.
fn linked_by_table(path: &str, header: &str) -> Vec<PathBuf> {
    let (path, page) = &sources(&[path], ".md")[0];
    let rows = page.lines().skip_while(|line| !line.starts_with(header));
    let files = |row| {
        let inline = between(row, "](", ')').map(|link| resolve(path, link));
        inline.chain(between(row, "][", ']').filter_map(file_of))
    };
    rows.take_while(|line| line.starts_with('|')).flat_map(files).collect()
}

#[test]
fn front_page_leads_to_every_page() {
    let front_page = "docs/guide/README.md";
    let unlisted = [PathBuf::from(front_page)];
    let linked = linked_by_table(front_page, "| section");
    each(sources(&["docs/guide"], ".md"), |path, _| {
        let is_linked = linked.iter().chain(&unlisted).any(|file| file == path);
        if is_linked { Vec::new() } else { vec![format!("{front_page} does not lead here")] }
    });
}

/// `cargo xtask book` has the same rule, but needs mdBook.
#[test]
fn table_of_contents_of_the_book_lists_every_page() {
    let (contents, text) = &sources(&["docs/SUMMARY.md"], ".md")[0];
    let listed: Vec<PathBuf> = targets(text).map(|link| resolve(contents, link)).collect();
    each(pages(), |path, _| {
        let is_listed = path == contents || listed.iter().any(|file| file == path);
        if is_listed { Vec::new() } else { vec!["add this page to docs/SUMMARY.md".to_owned()] }
    });
}
