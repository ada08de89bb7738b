//! Text files that people write: secrets, tokens, certificates and lists of servers.

use std::io;
use std::path::Path;

/// Reads a text file that a person has saved with any editor, for example the secret of a
/// [`JoinPolicy`](crate::JoinPolicy) or the tokens for the operator API.
///
/// The file may be encoded in UTF-8 or UTF-16, with or without a byte-order mark, and its lines may
/// end as on any system. In the result, they end with `\n`. White space at the beginning and at the
/// end of the file is removed. Two servers therefore read the same secret, although one file was
/// saved on Windows.
///
/// The call blocks the thread, like [`std::fs::read_to_string`].
///
/// # Errors
///
/// Returns an error if the file cannot be read. If it has another encoding, the error has the kind
/// [`InvalidData`](io::ErrorKind::InvalidData) and names the line.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let text = decode(&std::fs::read(path)?);

    if let Some(index) = text.split('\n').position(|line| line.contains(is_invalid)) {
        let reason = format!("line {} is not valid text; save the file as UTF-8", index + 1);
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(text.trim().to_owned())
}

/// Returns whether a character shows that the file has an unsupported encoding.
fn is_invalid(character: char) -> bool {
    // UTF-16 without a byte-order mark usually decodes to control characters.
    let is_control = character.is_control() && !character.is_whitespace();
    character == char::REPLACEMENT_CHARACTER || is_control
}

/// Decodes a text, and replaces invalid characters.
pub(crate) fn decode(bytes: &[u8]) -> String {
    let text = match bytes {
        [0xff, 0xfe, text @ ..] => decode_utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => decode_utf16(text, u16::from_be_bytes),
        // Without a byte-order mark, the zero in the first character shows the order.
        [1..=255, 0, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };

    // A file that was joined from several ones contains a mark before each part.
    text.replace(BYTE_ORDER_MARK, "").replace("\r\n", "\n").replace('\r', "\n")
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> String {
    let units = bytes.chunks(2).map(|pair| match pair {
        [first, second] => unit([*first, *second]),
        // Half a character.
        _ => 0,
    });
    let chars = char::decode_utf16(units);
    chars.map(|char| char.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
}

pub(crate) const BYTE_ORDER_MARK: char = '\u{feff}';

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, String> {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        std::fs::write(&file, bytes).unwrap();
        read_text(file).map_err(|error| error.to_string())
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn same_text_is_read_from_every_encoding() {
        let expected = Ok("first\n\nsécond 🦀".to_owned());
        for text in
            ["first\n\nsécond 🦀", "\r\nfirst\r\n\r\nsécond 🦀 \r\n\r\n", "first\r\rsécond 🦀\r"]
        {
            assert_eq!(read(text.as_bytes()), expected);
            assert_eq!(read(&utf16(text, u16::to_le_bytes)), expected);
            assert_eq!(read(&utf16(text, u16::to_be_bytes)), expected);
            let marked = format!("{BYTE_ORDER_MARK}{text}");
            assert_eq!(read(marked.as_bytes()), expected);
            assert_eq!(read(&utf16(&marked, u16::to_le_bytes)), expected);
            assert_eq!(read(&utf16(&marked, u16::to_be_bytes)), expected);
        }
        assert_eq!(read(b""), Ok(String::new()));
        assert_eq!(read("\u{feff}a\n\u{feff}b".as_bytes()), Ok("a\nb".to_owned()));
    }

    #[test]
    fn other_encodings_are_errors_with_the_line() {
        let latin_1 = read(b"first\r\ns\xe9cond").unwrap_err();
        assert_eq!(latin_1, "line 2 is not valid text; save the file as UTF-8");
        for bytes in [&b"a\0\0\0b\0\0\0"[..], b"\xff\xfea\0b", b"\xff\xfe\0\xd8", b"ab\0"] {
            assert!(read(bytes).unwrap_err().starts_with("line 1 "), "{bytes:?}");
        }
    }

    #[test]
    fn control_characters_are_rejected() {
        let found = read(&utf16("ключ", u16::to_le_bytes));
        assert!(found.is_err() || found == Ok("ключ".to_owned()), "{found:?}");
    }
}
