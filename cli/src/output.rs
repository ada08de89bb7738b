//! Prints lines of text. The reader of the standard output may have ended, as in
//! `kontiki status | head -1`.
//!
//! Servers choose their own names and error messages, with which they could control the terminal
//! or forge a line. The macros here replace those of `std`, and each call prints exactly one line.

use std::fmt::{self, Write as _};
use std::io::{self, ErrorKind, Write as _, stderr, stdout};
use std::process::exit;

use serde_json::Value;

/// Prints an escaped line. A closed output is no error, and the command completes its work.
macro_rules! println {
    () => {
        $crate::output::print_line(format_args!(""))
    };
    ($($text:tt)*) => {
        $crate::output::print_line(format_args!($($text)*))
    };
}

/// Prints an escaped line to the standard error.
macro_rules! eprintln {
    ($($text:tt)*) => {
        $crate::output::print_error_line(format_args!($($text)*))
    };
}

/// Ends the process if the line cannot be written, for example because the disk is full.
pub(crate) fn print_line(text: fmt::Arguments<'_>) {
    let result = writeln!(stdout(), "{}", escape(&text.to_string()));
    if let Err(error) = ignore_closed(result) {
        eprintln!("kontiki: cannot write the output: {error}");
        exit(1);
    }
}

pub(crate) fn print_error_line(text: fmt::Arguments<'_>) {
    // There is no other place to report this failure.
    let _ = writeln!(stderr(), "{}", escape(&text.to_string()));
}

/// Prints a text of several lines, whose line breaks must not come from a server or its data.
pub(crate) fn print_lines(text: &str) {
    for line in text.lines() {
        println!("{line}");
    }
}

/// Like [`print_lines`], for the standard error.
pub(crate) fn print_error_lines(text: &str) {
    for line in text.lines() {
        eprintln!("{line}");
    }
}

/// Prints indented JSON.
pub(crate) fn print_json(value: &Value) {
    print_lines(&format!("{value:#}"));
}

/// Escapes the characters that control a terminal, end a line, or reverse the direction of the
/// text. The escapes are those of JSON, so that printed JSON keeps its meaning.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\t' | '\n' | '\r' => escaped.extend(character.escape_default()),
            '\0'..='\x1f'
            | '\x7f'..='\u{9f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}' => {
                // Writing to a string never fails.
                let _ = write!(escaped, "\\u{:04x}", u32::from(character));
            }
            _ => escaped.push(character),
        }
    }
    escaped
}

/// Writes bytes to the standard output.
pub(crate) fn write(bytes: &[u8]) -> io::Result<()> {
    ignore_closed(stdout().write_all(bytes).and_then(|()| stdout().flush()))
}

/// Prints an empty line. Returns `false` if the output is closed.
pub(crate) fn end_paragraph() -> bool {
    stdout().write_all(b"\n").and_then(|()| stdout().flush()).is_ok()
}

fn ignore_closed(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::escape;

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(escape("ä\u{1b}[2J\r\n\u{202e}"), r"ä\u001b[2J\r\n\u202e");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = json!({ "Name": "a\u{7f}\u{9b}\n\u{2028}\\" });
        let escaped = escape(&value.to_string());
        assert!(escaped.is_ascii(), "{escaped}");
        assert_eq!(serde_json::from_str::<Value>(&escaped).unwrap(), value);
    }
}
