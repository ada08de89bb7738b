//! Hashes of rows. Servers of all releases compare them, so they must never change.

use rusqlite::types::ValueRef;
use rusqlite::{Params, Result, Statement};
use twox_hash::XxHash64;

/// Extends the hash chain `before` with `bytes`.
pub(crate) fn chain(before: u64, bytes: &[u8]) -> u64 {
    XxHash64::oneshot(before, bytes)
}

/// Extends the hash chain `before` with a value and its type.
pub(crate) fn chain_value(before: u64, value: ValueRef<'_>) -> u64 {
    match value {
        ValueRef::Null => chain(before, &[]),
        ValueRef::Integer(number) => chain(before ^ 1, &number.to_le_bytes()),
        ValueRef::Real(number) => chain(before ^ 2, &number.to_le_bytes()),
        ValueRef::Text(bytes) => chain(before ^ 3, bytes),
        ValueRef::Blob(bytes) => chain(before ^ 4, bytes),
    }
}

/// Returns the sum of the hashes of all rows, which does not depend on their order.
pub(crate) fn hash_rows(select: &mut Statement<'_>, parameters: impl Params) -> Result<u64> {
    let columns = select.column_count();
    let mut rows = select.query(parameters)?;
    let mut sum = 0_u64;
    while let Some(row) = rows.next()? {
        let mut hash = 0;
        for column in 0..columns {
            hash = chain_value(hash, row.get_ref(column)?);
        }
        sum = sum.wrapping_add(hash);
    }
    Ok(sum)
}
