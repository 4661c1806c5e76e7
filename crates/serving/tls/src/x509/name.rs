//! Decodes the attributes of a subject or an issuer.
//!
//! The common name identifies a user, so it must decode to the same string as in Go. Unlike Go, this module validates
//! only the requested attribute. It also accepts any ASCII character in a PrintableString, because older CAs use `_`
//! and `@` in such strings.

use super::der::{Element, Reader, SEQUENCE, SET};
use super::rejection::{Malformed, require};

/// Encoded object identifiers of attributes.
pub(crate) const COMMON_NAME: &[u8] = &[0x55, 4, 3];
pub(crate) const ORGANIZATION: &[u8] = &[0x55, 4, 10];
pub(crate) const ORGANIZATIONAL_UNIT: &[u8] = &[0x55, 4, 11];

const UTF8_STRING: u8 = 0x0c;
const NUMERIC_STRING: u8 = 0x12;
const PRINTABLE_STRING: u8 = 0x13;
const T61_STRING: u8 = 0x14;
const IA5_STRING: u8 = 0x16;
const BMP_STRING: u8 = 0x1e;

/// The values of one attribute of an encoded name, in their order.
pub(crate) fn values(name: &[u8], attribute: &[u8]) -> Result<Vec<String>, Malformed> {
    let mut sets = Reader(name).nested(SEQUENCE)?;
    let mut values = Vec::new();
    while !sets.is_empty() {
        let mut set = sets.nested(SET)?;
        while !set.is_empty() {
            let mut pair = set.nested(SEQUENCE)?;
            let oid = pair.oid()?;
            let value = pair.any()?;
            if oid == attribute {
                values.push(decode(value)?);
            }
        }
    }
    Ok(values)
}

fn decode(Element { tag, content, .. }: Element<'_>) -> Result<String, Malformed> {
    let is_allowed: fn(&u8) -> bool = match tag {
        UTF8_STRING => return String::from_utf8(content.to_vec()).map_err(|_| Malformed),
        BMP_STRING => return decode_bmp(content),
        NUMERIC_STRING => |byte| byte.is_ascii_digit() || *byte == b' ',
        PRINTABLE_STRING | IA5_STRING => u8::is_ascii,
        // Go and OpenSSL decode a T61String as Latin-1.
        T61_STRING => |_| true,
        _ => return Err(Malformed),
    };
    require(content.iter().all(is_allowed))?;
    Ok(content.iter().copied().map(char::from).collect())
}

/// UCS-2 in big-endian order, with an optional terminator. Surrogates and noncharacters are invalid.
fn decode_bmp(content: &[u8]) -> Result<String, Malformed> {
    let (units, rest) = content.strip_suffix(&[0, 0]).unwrap_or(content).as_chunks::<2>();
    require(rest.is_empty())?;
    let character = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
        0xfdd0..=0xfdef | 0xfffe..=0xffff => Err(Malformed),
        code => char::from_u32(code.into()).ok_or(Malformed),
    };
    units.iter().map(character).collect()
}
