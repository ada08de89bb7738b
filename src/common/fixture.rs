//! Compares encodings with fixtures, which other releases write and read.

use std::fmt::Debug;

use bytes::Bytes;

/// Checks both directions. `fixtures` has hexadecimal digits, and `;` after each value.
pub(crate) fn check<T: Debug + PartialEq>(
    fixtures: &str,
    values: &[T],
    encode: impl Fn(&T) -> Bytes,
    decode: impl Fn(Bytes) -> Option<T>,
) {
    let hex = |value| encode(value).iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let actual: Vec<String> = values.iter().map(|value| hex(value) + ";").collect();
    let expected: String = fixtures.split_whitespace().collect();
    assert!(actual.concat() == expected, "the values have these encodings:\n{}", actual.join("\n"));
    for value in values {
        assert_eq!(decode(encode(value)).as_ref(), Some(value));
    }
}
