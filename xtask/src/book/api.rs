//! Builds the API reference, and finds the page and the anchor of an item in it.

use std::fs;
use std::path::{Path, PathBuf};

use super::{resolve, with_slashes};
use crate::project::target;
use crate::steps::{cargo_command, packages, run};

/// Documents the library with the features that docs.rs uses. Returns the directory of the result.
pub(super) fn document(directory: &Path) -> Result<PathBuf, String> {
    let packages = packages()?;
    let library = packages.iter().find(|package| package["name"] == "kontiki");
    let features = library.and_then(|it| it["metadata"]["docs"]["rs"]["features"].as_array());
    let features = features.ok_or("the library lists no features for docs.rs")?;
    let features: Vec<&str> = features.iter().filter_map(|name| name.as_str()).collect();

    let mut command = cargo_command("doc --no-deps --package kontiki --features");
    command.arg(features.join(","));
    // `target/doc` may contain private items. Only the dependencies are shared with other commands.
    command.arg("--target-dir").arg(directory).env("CARGO_BUILD_BUILD_DIR", target()?);
    run(&mut command)?;
    Ok(directory.join("doc"))
}

/// Returns the address, relative to rustdoc's output, of a label such as `crate::Node::read`.
pub(super) fn address(rustdoc: &Path, label: &str) -> Option<String> {
    find(label, &|page| fs::read_to_string(rustdoc.join(page)).ok())
}

/// Follows the names of a label from the root of the crate. `read` returns the HTML of a page.
fn find(label: &str, read: &dyn Fn(&Path) -> Option<String>) -> Option<String> {
    let (path, heading) = label.split_at(label.find('#').unwrap_or(label.len()));
    let mut page = PathBuf::from("kontiki/index.html");
    let mut anchor = heading.to_owned();
    for name in path.split("::").skip(1) {
        if page.ends_with("index.html") {
            page = item_of_module(&page, name, read)?;
        } else {
            anchor = member_of_type(&read(&page)?, name)?;
        }
    }
    Some(with_slashes(&page) + &anchor)
}

/// Returns the page of an item that a module defines or re-exports.
fn item_of_module(
    module: &Path,
    name: &str,
    read: &dyn Fn(&Path) -> Option<String>,
) -> Option<PathBuf> {
    let files = match name.strip_suffix("()") {
        Some(function) => vec![format!("fn.{function}.html")],
        None => {
            let items = ITEMS.iter().map(|kind| format!("{kind}.{name}.html"));
            [format!("{name}/index.html")].into_iter().chain(items).collect()
        }
    };
    let mut pages = files.iter().map(|file| resolve(module, file));
    if let Some(page) = pages.find(|page| read(page).is_some()) {
        return Some(page);
    }

    // An item of another public module has no page here, only a link in the list of re-exports.
    let html = read(module)?;
    let (_, reexport) = html.split_once(&format!("id=\"reexport.{name}\""))?;
    let (_, link) = reexport.split_once("href=\"")?;
    Some(resolve(module, link.split_once('"')?.0))
}

/// Returns the anchor of a method, a field, a variant or an associated item.
fn member_of_type(html: &str, name: &str) -> Option<String> {
    let name = name.trim_end_matches("()");
    let mut ids = MEMBERS.iter().map(|kind| format!("{kind}.{name}"));
    let id = ids.find(|id| html.contains(&format!(" id=\"{id}\"")))?;
    Some(format!("#{id}"))
}

/// The directory of the API reference in the book.
pub(super) const DIRECTORY: &str = "api";
/// How rustdoc begins the names of files.
const ITEMS: [&str; 7] = ["struct", "enum", "trait", "type", "fn", "constant", "macro"];
/// How rustdoc begins anchors. A trait's page also has the methods of its implementations, so
/// `tymethod` must come before `method`.
const MEMBERS: [&str; 6] =
    ["tymethod", "method", "variant", "structfield", "associatedconstant", "associatedtype"];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_lead_to_pages_and_anchors() {
        let expected = [
            ("crate#features", "kontiki/index.html#features"),
            ("crate::typed", "kontiki/typed/index.html"),
            ("crate::typed()", "kontiki/fn.typed.html"),
            ("crate::typed::State", "kontiki/typed/trait.State.html"),
            ("crate::State::apply", "kontiki/typed/trait.State.html#tymethod.apply"),
        ];
        for (label, address) in expected {
            assert_eq!(find(label, &example).as_deref(), Some(address));
        }
    }

    #[test]
    fn unknown_items_and_members_have_no_address() {
        assert_eq!(find("crate::Stat", &example), None);
        assert_eq!(find("crate::State::app", &example), None);
    }

    fn example(page: &Path) -> Option<String> {
        let html = match with_slashes(page).as_str() {
            "kontiki/index.html" => r#"<dt id="reexport.State"><a href="typed/trait.State.html">"#,
            "kontiki/typed/trait.State.html" => r#"<a id="tymethod.apply"><a id="method.apply">"#,
            "kontiki/typed/index.html" | "kontiki/fn.typed.html" => "",
            _ => return None,
        };
        Some(html.to_owned())
    }
}
