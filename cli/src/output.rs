//! Writes to the standard output, whose reader may have ended, as in `kontiki status | head -1`.

use std::fmt;
use std::io::{self, ErrorKind, Write as _, stdout};
use std::process::exit;

/// Prints a line like [`std::println`]. A closed output is no error, and the command completes its
/// work.
macro_rules! println {
    () => {
        $crate::output::print(format_args!("\n"))
    };
    ($($text:tt)*) => {
        $crate::output::print(format_args!("{}\n", format_args!($($text)*)))
    };
}

/// Prints a text. Ends the process if it cannot be written, for example because the disk is full.
pub(crate) fn print(text: fmt::Arguments<'_>) {
    let escaped = escape(&text.to_string(), &['\n', '\t']);
    let result = stdout().write_all(escaped.as_bytes());
    if let Err(error) = ignore_closed(result) {
        eprintln!("kontiki: cannot write the output: {error}");
        exit(1);
    }
}

/// Escapes the control characters that are not `kept`. Servers choose their own names, with which
/// they could otherwise control the terminal, or forge a line.
pub(crate) fn escape(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && !kept.contains(&character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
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
    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(super::escape("ä\u{1b}[2J\r\n", &['\n']), "ä\\u{1b}[2J\\r\n");
    }
}
