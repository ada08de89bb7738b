//! Checks the links in the finished book, so that the anchors are those that a browser sees.

use std::path::Path;

use super::resolve;
use crate::project::read;

/// Returns the links and images of a page whose file or anchor does not exist.
pub(super) fn broken_links(book: &Path, page: &Path) -> Result<Vec<String>, String> {
    let html = read(&book.join(page))?;
    let works = |link: &str| match link.split_once('#') {
        Some(("", anchor)) => has_anchor(&html, anchor),
        Some((file, anchor)) => {
            read(&book.join(resolve(page, file))).is_ok_and(|other| has_anchor(&other, anchor))
        }
        None => book.join(resolve(page, link)).is_file(),
    };

    let links = attributes(&html, "href").chain(attributes(&html, "src"));
    let broken = links.filter(|link| !link.contains("://") && !works(link));
    Ok(broken.map(str::to_owned).collect())
}

fn has_anchor(html: &str, anchor: &str) -> bool {
    attributes(html, "id").any(|id| id == anchor)
}

/// Returns the values of an attribute in all tags.
fn attributes<'a>(html: &'a str, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let start = format!(" {name}=\"");
    let tags = html.split('<').filter_map(|rest| Some(rest.split_once('>')?.0));
    tags.filter_map(move |tag| Some(tag.split_once(&start)?.1.split_once('"')?.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::project::write;

    #[test]
    fn missing_files_and_anchors_are_found() {
        let book = std::env::temp_dir().join(format!("book-{}", std::process::id()));
        let page = r##"<h1 id="own"><a href="#own"><a href="#no"><a href="https://example.com">
            <a href="../b.html#b"><a href="../b.html#own"><img src="no.png"> href="text" "##;
        write(&book.join("docs/a.html"), page).unwrap();
        write(&book.join("b.html"), r#"<h1 id="b">"#).unwrap();

        let broken = broken_links(&book, Path::new("docs/a.html")).unwrap();
        assert_eq!(broken, ["#no", "../b.html#own", "no.png"]);
        std::fs::remove_dir_all(book).unwrap();
    }
}
