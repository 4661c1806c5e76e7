//! Fields of a protobuf message as they are on the wire.

use prost::encoding::{WireType, decode_key, decode_varint};

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum WireValue<'a> {
    Varint(u64),
    Fixed64(u64),
    Fixed32(u32),
    Bytes(&'a [u8]),
}

/// Returns the numbers and values of all fields in order, or `None` if the bytes are not a valid message.
pub(super) fn fields(mut rest: &[u8]) -> Option<Vec<(u32, WireValue<'_>)>> {
    let mut fields = Vec::new();
    while !rest.is_empty() {
        let (number, wire_type) = decode_key(&mut rest).ok()?;
        let value = match wire_type {
            WireType::Varint => WireValue::Varint(decode_varint(&mut rest).ok()?),
            WireType::SixtyFourBit => WireValue::Fixed64(u64::from_le_bytes(take(&mut rest)?)),
            WireType::ThirtyTwoBit => WireValue::Fixed32(u32::from_le_bytes(take(&mut rest)?)),
            WireType::LengthDelimited => {
                let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
                let (bytes, tail) = rest.split_at_checked(length)?;
                rest = tail;
                WireValue::Bytes(bytes)
            }
            WireType::StartGroup | WireType::EndGroup => return None,
        };
        fields.push((number, value));
    }
    Some(fields)
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (bytes, tail) = rest.split_first_chunk()?;
    *rest = tail;
    Some(*bytes)
}

impl<'a> WireValue<'a> {
    pub(super) fn bytes(self) -> Option<&'a [u8]> {
        if let Self::Bytes(bytes) = self { Some(bytes) } else { None }
    }

    pub(super) fn text(self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    /// An integer; protobuf writes negative ones as their two's complement.
    pub(super) fn int(self) -> Option<i64> {
        if let Self::Varint(value) = self { Some(value.cast_signed()) } else { None }
    }
}
