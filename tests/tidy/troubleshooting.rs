//! Checks that the product contains each message that the page about troubleshooting quotes.
//!
//! The messages are the code spans in the first column of each table whose heading is `message`.
//! `…` separates the fragments of a message. All fragments must occur in one string literal, in
//! their order. Comments and test code do not count.

use std::path::{Path, PathBuf};

use crate::root;

const PAGE: &str = "docs/guide/troubleshooting.md";

/// The format of a `ConfigError`. Its messages are the only quoted ones that consist of several
/// literals: the field, directly followed in the code by its rule.
const CONFIG_ERROR: &str = "config: {field} {rule}";

#[derive(Clone, Debug, PartialEq)]
enum Token {
    Literal(String),
    Sign(char),
    Word(String),
}

/// Splits Rust code into tokens, without comments and character literals.
fn tokens(code: &str) -> Vec<Token> {
    let (mut found, mut rest) = (Vec::new(), code);
    while let Some(first) = rest.chars().next() {
        let after = &rest[first.len_utf8()..];
        rest = match first {
            '/' if after.starts_with('/') => after.split_once('\n').unwrap_or_default().1,
            '/' if after.starts_with('*') => after.split_once("*/").unwrap_or_default().1,
            '\'' if after.starts_with('\\') => after[2..].split_once('\'').unwrap_or_default().1,
            '\'' if after.chars().nth(1) == Some('\'') => {
                after.chars().next().map_or("", |quoted| &after[quoted.len_utf8() + 1..])
            }
            '"' => {
                let (text, after) = literal(after);
                found.push(Token::Literal(text));
                after
            }
            _ if is_in_word(first) => {
                let (word, after) =
                    rest.split_at(rest.find(|c| !is_in_word(c)).unwrap_or(rest.len()));
                let raw = raw_literal(after).filter(|_| matches!(word, "r" | "br"));
                let (token, after) = raw.unwrap_or_else(|| (Token::Word(word.to_owned()), after));
                found.push(token);
                after
            }
            _ => {
                found.extend((!first.is_whitespace()).then_some(Token::Sign(first)));
                after
            }
        };
    }
    found
}

fn is_in_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Returns the text of a literal whose opening quote was read, and the code after it.
fn literal(code: &str) -> (String, &str) {
    let (mut text, mut chars) = (String::new(), code.chars());
    while let Some(c) = chars.next() {
        match c {
            '"' => break,
            '\\' => match chars.next() {
                Some('\n' | '\r') => chars = chars.as_str().trim_start().chars(),
                Some('n') => text.push('\n'),
                escaped => text.extend(escaped),
            },
            c => text.push(c),
        }
    }
    (text, chars.as_str())
}

/// Returns a raw literal whose `r` was read, and the code after it.
fn raw_literal(code: &str) -> Option<(Token, &str)> {
    let quoted = code.trim_start_matches('#');
    let end = format!("\"{}", &code[..code.len() - quoted.len()]);
    let (text, after) = quoted.strip_prefix('"')?.split_once(&end)?;
    Some((Token::Literal(text.to_owned()), after))
}

/// Returns the number of tokens up to the first of the signs `ends` that no bracket encloses.
fn len_up_to(tokens: &[Token], ends: &[char]) -> usize {
    let mut depth = 0;
    let last = tokens.iter().position(|token| {
        let Token::Sign(sign) = token else { return false };
        depth += i32::from("([{".contains(*sign)) - i32::from(")]}".contains(*sign));
        depth <= 0 && ends.contains(sign)
    });
    last.map_or(tokens.len(), |last| last + 1)
}

/// What a file contributes to the product.
#[derive(Default)]
struct Source {
    /// The string literals, in the order of the code.
    literals: Vec<String>,
    /// The modules in other files that only tests compile.
    test_modules: Vec<String>,
}

impl Source {
    fn parse(code: &str) -> Self {
        let for_tests = ["#[cfg(test)", "#[cfg(all(test", "#[test]"].map(tokens);
        let for_people = ["#[doc", "#[expect", "#![expect", "#[deprecated"].map(tokens);
        let (all, mut source) = (tokens(code), Self::default());
        let mut rest = &all[..];
        while let Some(first) = rest.first() {
            let mut len = 1;
            if for_tests.iter().any(|attribute| rest.starts_with(attribute)) {
                len = len_up_to(rest, &[';', '}']);
                if let [.., Token::Word(keyword), Token::Word(name), Token::Sign(';')] =
                    &rest[..len]
                    && keyword == "mod"
                {
                    source.test_modules.push(name.clone());
                }
            } else if for_people.iter().any(|attribute| rest.starts_with(attribute)) {
                len = len_up_to(rest, &[']']);
            } else if let Token::Literal(text) = first {
                source.literals.push(text.clone());
            }
            rest = &rest[len..];
        }
        source
    }
}

/// The files of the libraries and the tool, with paths from the repository's root.
struct Product(Vec<(PathBuf, Source)>);

impl Product {
    fn read() -> Self {
        let transports = entries(&root().join("transports")).into_iter();
        let packages =
            transports.chain([root().to_owned(), root().join("cli"), root().join("sqlite")]);
        let mut open: Vec<PathBuf> = packages.map(|package| package.join("src")).collect();
        let mut files = Vec::new();
        while let Some(path) = open.pop() {
            if path.is_dir() {
                open.extend(entries(&path));
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let name = path.strip_prefix(root()).expect("the file is in the repository");
                files.push((name.to_owned(), read(&path)));
            }
        }
        Self::new(&files)
    }

    fn new(files: &[(PathBuf, String)]) -> Self {
        let parsed = files.iter().map(|(path, code)| (path.clone(), Source::parse(code)));
        let mut sources: Vec<(PathBuf, Source)> = parsed.collect();
        let mut tests = Vec::new();
        for (path, source) in &sources {
            let mut folder = path.with_extension("");
            if ["lib", "main", "mod"].iter().any(|name| folder.ends_with(name)) {
                folder.pop();
            }
            tests.extend(source.test_modules.iter().map(|name| folder.join(name)));
        }
        sources.retain(|(path, _)| {
            let module = path.with_extension("");
            let is_named_tests = module.iter().any(|part| part == "tests");
            !is_named_tests && !tests.iter().any(|test| module.starts_with(test))
        });
        Self(sources)
    }

    fn contains(&self, message: &str) -> bool {
        self.literals().any(|literal| has_fragments(literal, message))
            || self.has_config_error(message)
    }

    fn has_config_error(&self, message: &str) -> bool {
        let is_message = |field: &str, rule: &str| {
            CONFIG_ERROR.replace("{field}", field).replace("{rule}", rule) == message
        };
        let mut pairs = self.0.iter().flat_map(|(_, source)| source.literals.windows(2));
        self.literals().any(|literal| literal == CONFIG_ERROR)
            && pairs.any(|pair| is_message(&pair[0], &pair[1]))
    }

    fn literals(&self) -> impl Iterator<Item = &String> {
        self.0.iter().flat_map(|(_, source)| &source.literals)
    }
}

fn has_fragments(literal: &str, message: &str) -> bool {
    let mut fragments = message.split('…');
    let rest = fragments.try_fold(literal, |rest, fragment| Some(rest.split_once(fragment)?.1));
    rest.is_some() && message.contains(char::is_alphabetic)
}

fn entries(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).expect("the folder exists");
    entries.map(|entry| entry.expect("the folder is readable").path()).collect()
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).expect("the file is readable")
}

/// Returns the messages on a page. A first cell without a code span counts as a message itself.
fn messages(page: &str) -> Vec<&str> {
    let (mut found, mut heading) = (Vec::new(), None);
    for line in page.lines() {
        match (line.split('|').nth(1).filter(|_| line.starts_with('|')).map(str::trim), heading) {
            (None, _) => heading = None,
            (first, None) => heading = first,
            (Some(cell), Some("message")) if !cell.starts_with("---") => {
                let quote = if cell.contains("``") { "``" } else { "`" };
                found.extend(cell.split(quote).skip(1).step_by(2).map(str::trim));
                found.extend((!cell.contains(quote)).then_some(cell));
            }
            _ => {}
        }
    }
    found
}

fn missing<'a>(page: &'a str, product: &Product) -> Vec<&'a str> {
    messages(page).into_iter().filter(|message| !product.contains(message)).collect()
}

#[test]
fn each_quoted_message_occurs_in_the_product() {
    let page = read(&root().join(PAGE));
    assert!(messages(&page).len() > 50, "the tables of {PAGE} were not recognized");
    assert_eq!(missing(&page, &Product::read()), [""; 0], "{PAGE} quotes unknown messages");
}

#[test]
fn invented_message_is_reported() {
    let page = "| message | cause |\n|---|---|\n\
                | `the disk is full`, `the disk is bored` | `not a message` |\n\
                | ``the `moon` is full`` | |\n\
                | an unquoted invention | |\n\
                | `…` | |\n\
                | `config: data_dir must be set`, `config: tick must be set` | |\n\n\
                | message of other software | cause |\n|---|---|\n| `not from kontiki` | |\n";
    let expected = [
        "the disk is bored",
        "the `moon` is full",
        "an unquoted invention",
        "…",
        "config: tick must be set",
    ];
    assert_eq!(missing(page, &Product::read()), expected);
}

#[test]
fn fragments_must_be_in_one_literal_and_in_order() {
    let code = "f(\"port {port} is \\\n    in use\", \"by \\\"a\\\" peer\", r#\"raw \" text\"#);";
    let product = Product::new(&[("src/lib.rs".into(), code.to_owned())]);
    for message in ["port … is in use", "by \"a\" peer", "raw \" text"] {
        assert!(product.contains(message), "{message}");
    }
    for message in ["in use … port", "port … peer", "port is in use"] {
        assert!(!product.contains(message), "{message}");
    }
}

#[test]
fn comments_and_test_code_do_not_count() {
    let library = r#"
        /// "in a comment"
        /* "in a block" */
        #[expect(lint, reason = "in an attribute")]
        fn quote<'a>(_: &'a str) -> [char; 3] { ['"', '\'', '{'] }
        #[cfg(test)]
        mod helpers;
        #[cfg(all(test, feature = "typed"))]
        mod inline { fn f() { g("in a test }"); } const B: &str = "after a brace"; }
        const A: &str = "in the product";
    "#;
    let files = [
        ("src/lib.rs", library),
        ("src/helpers.rs", r#"f("in a helper")"#),
        ("src/a/tests/b.rs", r#"f("in a file of tests")"#),
    ];
    let product = Product::new(&files.map(|(path, code)| (path.into(), code.to_owned())));
    assert_eq!(product.literals().collect::<Vec<_>>(), ["in the product"]);
}
