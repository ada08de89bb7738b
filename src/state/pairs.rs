//! A format for the snapshots of key-value stores, which `docs/formats.md` describes.

use std::io::{self, BufReader, Read, Write};

use crate::state::machine::BoxResult;

/// Returns the result of [`snapshot`](crate::blocking::BlockingStateMachine::snapshot) for a
/// key-value store. `scan` runs later, on another thread, and passes each key and value to its
/// argument. With several tables, begin each key with a byte for its table.
///
/// ```
/// use kontiki::blocking::{read_pairs, write_pairs};
///
/// let view = [("a", "1"), ("b", "2")]; // For example a read transaction.
/// let snapshot = write_pairs(move |write| {
///     view.iter().try_for_each(|(key, value)| write(key.as_bytes(), value.as_bytes()))
/// });
///
/// let (mut bytes, mut keys) = (Vec::new(), Vec::new());
/// snapshot(&mut bytes)?;
/// read_pairs(&mut &bytes[..], |key, _value| Ok(keys.push(key.to_vec())))?;
/// assert_eq!(keys, [b"a", b"b"]);
/// # kontiki::BoxResult::Ok(())
/// ```
pub fn write_pairs<F>(scan: F) -> WriteSnapshot
where
    F: FnOnce(&mut dyn FnMut(&[u8], &[u8]) -> BoxResult<()>) -> BoxResult<()> + Send + 'static,
{
    Box::new(move |to| {
        to.write_all(HEADER)?;
        scan(&mut |key, value| {
            to.write_all(&[PAIR])?;
            for field in [key, value] {
                let len =
                    u32::try_from(field.len()).map_err(|_| "a key or value has 4 GiB or more")?;
                to.write_all(&len.to_le_bytes())?;
                to.write_all(field)?;
            }
            Ok(())
        })?;
        Ok(to.write_all(&[END])?)
    })
}

/// Passes each key and value of a snapshot from [`write_pairs`] to `each`, in the same order.
///
/// # Errors
///
/// Returns the error of `each` or of the reader, or an error if the snapshot is incomplete or has
/// another format.
pub fn read_pairs(
    snapshot: &mut dyn Read,
    mut each: impl FnMut(&[u8], &[u8]) -> BoxResult<()>,
) -> BoxResult<()> {
    let mut reader = BufReader::new(snapshot);
    let header = read_array(&mut reader)?;
    if header != *HEADER {
        return Err(INVALID.into());
    }

    let mut key = Vec::new();
    let mut value = Vec::new();
    loop {
        let [tag] = read_array(&mut reader)?;
        match tag {
            PAIR => {
                read_field(&mut reader, &mut key)?;
                read_field(&mut reader, &mut value)?;
                each(&key, &value)?;
            }
            END => break,
            _ => return Err(INVALID.into()),
        }
    }

    // Nothing may follow the end marker.
    let trailing_bytes = reader.read(&mut [0])?;
    if trailing_bytes > 0 {
        return Err(INVALID.into());
    }
    Ok(())
}

/// A function that writes a captured state.
pub type WriteSnapshot = Box<dyn FnOnce(&mut dyn Write) -> BoxResult<()> + Send>;

/// Replaces the content of `field` by the next key or value, which follows its length.
fn read_field(from: &mut impl Read, field: &mut Vec<u8>) -> BoxResult<()> {
    let len = u64::from(u32::from_le_bytes(read_array(from)?));

    // The memory grows with the bytes that arrive, not with the announced length.
    field.clear();
    let read = from.by_ref().take(len).read_to_end(field)?;
    if read as u64 != len {
        return Err(INVALID.into());
    }
    Ok(())
}

fn read_array<const N: usize>(from: &mut impl Read) -> BoxResult<[u8; N]> {
    let mut bytes = [0; N];
    match from.read_exact(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(INVALID.into()),
        Err(error) => Err(error.into()),
    }
}

/// The name of the format, a zero, and its version.
const HEADER: &[u8; 15] = b"kontiki-pairs\0\x01";
const END: u8 = 0;
const PAIR: u8 = 1;
const INVALID: &str = "the snapshot is incomplete, or was not written by `write_pairs`";

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION_1: &[u8] =
        b"kontiki-pairs\0\x01\x01\x01\0\0\0k\x02\0\0\0vw\x01\0\0\0\0\0\0\0\0\0";

    fn read(mut bytes: &[u8]) -> BoxResult<Vec<Vec<u8>>> {
        let mut fields = Vec::new();
        read_pairs(&mut bytes, |key, value| {
            fields.extend([key.to_vec(), value.to_vec()]);
            Ok(())
        })?;
        Ok(fields)
    }

    #[test]
    fn bytes_of_version_1_stay() {
        let mut bytes = Vec::new();
        write_pairs(|write| write(b"k", b"vw").and_then(|()| write(b"", b"")))(&mut bytes).unwrap();
        assert_eq!(bytes, VERSION_1);
        assert_eq!(read(VERSION_1).unwrap(), [&b"k"[..], b"vw", b"", b""]);
    }

    #[test]
    fn incomplete_and_foreign_snapshots_are_rejected() {
        let cut = (0..VERSION_1.len()).map(|len| VERSION_1[..len].to_vec());
        let huge = [&HEADER[..], &[PAIR, 255, 255, 255, 255]].concat();
        for bytes in cut.chain([[VERSION_1, &[0]].concat(), vec![0; 16], huge]) {
            assert_eq!(read(&bytes).unwrap_err().to_string(), INVALID);
        }
    }
}
