//! Text files that people write: secrets, tokens, certificates and lists of servers.

use std::io;
use std::path::Path;

/// Reads a text file that a person has saved with any editor, for example the secret of a
/// [`JoinPolicy`](crate::JoinPolicy) or the tokens for the operator API.
///
/// The file must be encoded in UTF-8, or in UTF-16 with a byte-order mark. Its lines may end as on
/// any system. In the result, they end with `\n`. Byte-order marks are removed, and so is white
/// space at the beginning and at the end of the file. Two servers therefore read the same secret,
/// although one file was saved on Windows.
///
/// The call blocks the thread, like [`std::fs::read_to_string`].
///
/// # Errors
///
/// Returns an error with the path if the file cannot be read. If it has another encoding or
/// contains NUL, the error has the kind [`InvalidData`](io::ErrorKind::InvalidData).
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let path = path.as_ref();
    read_and_decode(path).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display()))
    })
}

/// Like [`read_text`], but returns the errors of the system unchanged.
pub(crate) fn read_and_decode(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    if is_malformed || text.contains('\0') {
        let reason = "it is not valid text; save the file as UTF-8";
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }

    // A file that was joined from several ones contains a mark before each part.
    let text = text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n");
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(bytes: &[u8]) -> Result<String, String> {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        std::fs::write(&file, bytes).unwrap();
        read_and_decode(&file).map_err(|error| error.to_string())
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
            let marked = format!("\u{feff}{text}");
            assert_eq!(read(marked.as_bytes()), expected);
            assert_eq!(read(&utf16(&marked, u16::to_le_bytes)), expected);
            assert_eq!(read(&utf16(&marked, u16::to_be_bytes)), expected);
        }
        assert_eq!(read(b""), Ok(String::new()));
        assert_eq!(read("\u{feff}a\n\u{feff}b".as_bytes()), Ok("a\nb".to_owned()));
    }

    #[test]
    fn error_names_the_file() {
        let error = read_text("missing/secret").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert!(error.to_string().starts_with("cannot read missing/secret: "), "{error}");
    }

    #[test]
    fn invalid_bytes_and_nul_are_errors() {
        let unmarked = utf16("secret", u16::to_le_bytes);
        for bytes in [&b"s\xe9cond"[..], &unmarked, b"\xff\xfea\0b", b"\xff\xfe\0\xd8", b"ab\0"] {
            let error = read(bytes).unwrap_err();
            assert_eq!(error, "it is not valid text; save the file as UTF-8", "{bytes:?}");
        }
    }
}
