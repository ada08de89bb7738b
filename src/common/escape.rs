//! Keeps foreign text, such as the name of a server or an error, within one line of a log.

use std::fmt::{self, Write as _};

/// Prints a value with escapes for the characters that control a terminal, end a line, or reverse
/// the direction of the text. The escapes are those of JSON, as in the output of the CLI. Escaping
/// the result again does not change it.
pub(crate) struct Escaped<T>(pub(crate) T);

impl<T: fmt::Display> fmt::Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for character in self.0.to_string().chars() {
            match character {
                '\t' | '\n' | '\r' => write!(f, "{}", character.escape_default())?,
                _ if is_control(character) => write!(f, "\\u{:04x}", u32::from(character))?,
                _ => f.write_char(character)?,
            }
        }
        Ok(())
    }
}

fn is_control(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        let escaped = Escaped("ä \"C:\\\" \u{1b}[2J\r\n\u{9b}\u{202e}").to_string();
        assert_eq!(escaped, r#"ä "C:\" \u001b[2J\r\n\u009b\u202e"#);
        assert_eq!(Escaped(&escaped).to_string(), escaped);
    }
}
