//! HPACK's Huffman code (RFC 7541, appendix B).
//!
//! The code is canonical: codes of the same length are consecutive numbers, assigned in the order of their symbols, and
//! they follow all shorter codes. The code lengths are therefore enough to define the whole code.

/// The symbols, grouped by the length of their code in bits.
const LENGTHS: [(u32, &[u8]); 21] = [
    (5, b"012aceiost"),
    (6, b" %-./3456789=A_bdfghlmnpru"),
    (7, b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz"),
    (8, b"&*,;XZ"),
    (10, b"!\"()?"),
    (11, b"'+|"),
    (12, b"#>"),
    (13, b"\x00$@[]~"),
    (14, b"^}"),
    (15, b"<`{"),
    (19, b"\\\xc3\xd0"),
    (20, b"\x80\x82\x83\xa2\xb8\xc2\xe0\xe2"),
    (21, b"\x99\xa1\xa7\xac\xb0\xb1\xb3\xd1\xd8\xd9\xe3\xe5\xe6"),
    (
        22,
        b"\x81\x84\x85\x86\x88\x92\x9a\x9c\xa0\xa3\xa4\xa9\xaa\xad\xb2\xb5\xb9\xba\xbb\xbd\xbe\xc4\xc6\xe4\xe8\
          \xe9",
    ),
    (
        23,
        b"\x01\x87\x89\x8a\x8b\x8c\x8d\x8f\x93\x95\x96\x97\x98\x9b\x9d\x9e\xa5\xa6\xa8\xae\xaf\xb4\xb6\xb7\xbc\
          \xbf\xc5\xe7\xef",
    ),
    (24, b"\x09\x8e\x90\x91\x94\x9f\xab\xce\xd7\xe1\xec\xed"),
    (25, b"\xc7\xcf\xea\xeb"),
    (26, b"\xc0\xc1\xc8\xc9\xca\xcd\xd2\xd5\xda\xdb\xee\xf0\xf2\xf3\xff"),
    (27, b"\xcb\xcc\xd3\xd4\xd6\xdd\xde\xdf\xf1\xf4\xf5\xf6\xf7\xf8\xfa\xfb\xfc\xfd\xfe"),
    (
        28,
        b"\x02\x03\x04\x05\x06\x07\x08\x0b\x0c\x0e\x0f\x10\x11\x12\x13\x14\x15\x17\x18\x19\x1a\x1b\x1c\x1d\x1e\
          \x1f\x7f\xdc\xf9",
    ),
    (30, b"\x0a\x0d\x16"),
];

/// Length of the longest code, in bits.
const CODE_BITS_MAX: u32 = 30;

/// For each code length, the exclusive upper bound of the codes of that length, left-aligned in a 32-bit word.
const ENDS: [u32; LENGTHS.len()] = ends();

const fn ends() -> [u32; LENGTHS.len()] {
    let mut ends = [0; LENGTHS.len()];
    let mut next = 0_u32;
    let mut at = 0;
    while at < LENGTHS.len() {
        let (bits, bytes) = LENGTHS[at];
        next += (bytes.len() as u32) << (32 - bits);
        ends[at] = next;
        at += 1;
    }
    ends
}

/// Decodes `code` and appends the text to `out`. Returns false if the code is not valid.
pub(super) fn decode(code: &[u8], out: &mut Vec<u8>) -> bool {
    // The undecoded bits, left-aligned.
    let mut bits = 0_u64;
    let mut count = 0_u32;
    for byte in code {
        bits |= u64::from(*byte) << (56 - count);
        count += 8;
        while let Some((byte, length)) =
            decode_symbol((bits >> 32) as u32).filter(|code| code.1 <= count)
        {
            out.push(byte);
            bits <<= length;
            count -= length;
        }
        if count > CODE_BITS_MAX {
            return false;
        }
    }
    // The last byte is padded with ones.
    count < 8 && bits.leading_ones() >= count
}

/// Decodes the first symbol in `word`, and returns it with its code length. Returns None for EOS, which no string may
/// contain.
fn decode_symbol(word: u32) -> Option<(u8, u32)> {
    let at = ENDS.iter().position(|end| word < *end)?;
    let (bits, bytes) = LENGTHS[at];
    let start = if at == 0 { 0 } else { ENDS[at - 1] };
    Some((bytes[((word - start) >> (32 - bits)) as usize], bits))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(code: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        decode(code, &mut out).then_some(out)
    }

    #[test]
    fn rfc_7541_examples_are_decoded() {
        let code = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decoded(&code).as_deref(), Some(&b"www.example.com"[..]));
        let code = [0x25, 0xa8, 0x49, 0xe9, 0x5b, 0xb8, 0xe8, 0xb4, 0xbf];
        assert_eq!(decoded(&code).as_deref(), Some(&b"custom-value"[..]));
        assert_eq!(decoded(b"").as_deref(), Some(&b""[..]));
    }

    #[test]
    fn invalid_padding_and_eos_are_rejected() {
        assert_eq!(decoded(&[0x00]), None, "a digit and three bits");
        assert_eq!(decoded(&[0xff]), None, "eight bits of padding");
        assert_eq!(decoded(&[0xff, 0xff, 0xff, 0xff]), None, "the EOS symbol is rejected");
    }

    #[test]
    fn every_byte_has_one_code() {
        let mut symbols: Vec<u8> =
            LENGTHS.iter().flat_map(|(_, bytes)| bytes.iter().copied()).collect();
        symbols.sort_unstable();
        assert_eq!(symbols, (0..=255).collect::<Vec<u8>>());
        // Only the EOS code remains.
        assert_eq!(ENDS[LENGTHS.len() - 1], u32::MAX << 2);
    }
}
