//! Reads the code, the commands and the expected output from a page.

/// A code block.
pub struct Block {
    pub language: &'static str,
    /// The last of the reader's files that `prose` names.
    pub file: &'static str,
    /// The text between the previous block and this one.
    pub prose: &'static str,
    pub text: &'static str,
}

/// A command with its output. Without a command, the output is that of a running server.
#[derive(Default)]
pub struct Step {
    pub command: String,
    pub output: String,
}

pub fn blocks(page: &'static str) -> Vec<Block> {
    let parts: Vec<&str> = page.split("```").collect();
    let mut blocks = Vec::new();
    for [prose, code] in parts.as_chunks().0 {
        let is_file = |word: &&str| word.starts_with("src/") || word.ends_with(".sh");
        let file = prose.rsplit('`').find(is_file).unwrap_or_default();
        let (language, text) = code.split_once('\n').unwrap();
        blocks.push(Block { language, file, prose, text });
    }
    blocks
}

/// Splits a `console` block at its prompts.
pub fn steps(block: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for line in block.lines().filter(|line| !line.is_empty()) {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step { command: command.to_owned(), output: String::new() });
            continue;
        }
        if steps.is_empty() {
            steps.push(Step::default());
        }
        steps.last_mut().unwrap().output += &format!("{line}\n");
    }
    steps
}

/// Applies a diff whose hunks are separated by `@@`. Each hunk must fit in exactly one place.
pub fn apply_diff(file: &str, diff: &str) -> String {
    let mut file = file.to_owned();
    for hunk in diff.split("@@\n") {
        let without = |sign: char| -> String {
            let lines = hunk.lines().filter(|line| !line.starts_with(sign));
            lines.map(|line| format!("{}\n", line.get(1..).unwrap_or_default())).collect()
        };
        let before = without('+');
        let after = without('-');
        assert_eq!(file.matches(&before).count(), 1, "this hunk does not fit:\n{hunk}");
        file = file.replace(&before, &after);
    }
    file
}

/// Returns whether `actual` is the output that the page shows, where `…` stands for any text.
pub fn is_shown(expected: &str, actual: &str) -> bool {
    let expected = mask(&without_layout(expected));
    let actual = mask(&without_layout(actual));

    // A line with only `…` stands for any number of lines, or for none.
    let expected = expected.replace("\n…\n", "…");
    let parts: Vec<&str> = expected.split('…').collect();
    let [first, middle @ .., last] = &parts[..] else { return expected == actual };

    let Some(mut rest) = actual.strip_prefix(first) else { return false };
    for part in middle {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

/// Removes empty lines and the padding of tables, whose widths depend on the ports.
fn without_layout(text: &str) -> String {
    let lines = text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    // `kontiki status` has this line only once the servers have compared their states.
    let is_kept = |line: &String| !line.is_empty() && !line.starts_with("States last compared");
    lines.filter(is_kept).collect::<Vec<_>>().join("\n")
}

/// Hides what differs between runs: ids, terms, who leads, and long numbers other than ports.
fn mask(text: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let mut masked = String::new();
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let is_number = !word.is_empty() && word.chars().all(|c| c.is_ascii_hexdigit());
        let is_port = masked.ends_with("127.0.0.1:");
        let varies = word.len() >= 4 || masked.ends_with("term ") || masked.ends_with("process ");
        let follows_address = masked.rsplit(' ').nth(1).is_some_and(|at| at.starts_with("127."));
        let is_role = masked.ends_with("Leader: server-")
            || (follows_address && matches!(word, "leader" | "voter"));
        masked += if is_role || (is_number && varies && !is_port) { "#" } else { word };
        masked += &piece[word.len()..];
    }
    masked
}

#[test]
fn only_ids_and_omitted_text_may_differ() {
    assert!(is_shown("process 71 leads term 2", "process 40961 leads term 13\n"));
    assert!(is_shown("raft{…}: 3 voters…", "raft{node=1}: 3 voters, 0 learners"));
    assert!(!is_shown("raft{…}: 3 voters…", "raft{node=1}: 2 voters, 1 learner"));
    assert!(!is_shown("127.0.0.1:7001", "127.0.0.1:7002"));
    assert!(!is_shown(r#"["ann",3599]"#, r#"["bob",3599]"#));
    assert!(is_shown("127.0.0.1:7001  leader  responds", "127.0.0.1:7001   voter responds"));
    assert!(!is_shown("127.0.0.1:7001  voter  responds", "127.0.0.1:7001  learner  responds"));
    assert!(!is_shown("", "not found"));
}
