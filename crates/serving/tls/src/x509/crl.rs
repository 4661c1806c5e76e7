//! Extracts the serial numbers from a revocation list.

use super::der::{INTEGER, Reader, SEQUENCE, constructed};
use super::rejection::{Malformed, require};
use super::time;

/// Returns the revoked serial numbers, and the bytes after the list.
pub(crate) fn serials(der: &[u8]) -> Result<(Vec<&[u8]>, &[u8]), Malformed> {
    let mut input = Reader(der);
    let mut fields = input.nested(SEQUENCE)?.nested(SEQUENCE)?;
    // A list of version 1 has no version field.
    let _version = fields.optional(INTEGER)?;
    let _algorithm = fields.element(SEQUENCE)?;
    let _issuer = fields.element(SEQUENCE)?;
    let _this_update = time::read(&mut fields)?;
    if time::is_next(&fields) {
        let _next_update = time::read(&mut fields)?;
    }
    // Unlike Go, do not take a list for empty if the tag of its entries is damaged.
    require(fields.is_empty() || fields.next_is(SEQUENCE) || fields.next_is(constructed(0)))?;
    let mut entries = fields.optional(SEQUENCE)?.unwrap_or(Reader(&[]));
    let mut serials = Vec::new();
    while !entries.is_empty() {
        let mut entry = entries.nested(SEQUENCE)?;
        serials.push(entry.big_integer(INTEGER)?);
        time::read(&mut entry)?;
    }
    Ok((serials, input.0))
}
