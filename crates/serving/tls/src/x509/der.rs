//! Reads DER elements from a slice, without allocation or recursion.
//!
//! Lengths, integers and object identifiers must have their shortest encoding. As in Go, the caller decides whether
//! bytes may remain after the elements that it needs.

use super::rejection::{Malformed, require};

pub(super) const BOOLEAN: u8 = 0x01;
pub(super) const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OID: u8 = 0x06;
pub(crate) const SEQUENCE: u8 = 0x30;
pub(super) const SET: u8 = 0x31;

/// The whole encoding of NULL.
pub(super) const NULL: &[u8] = &[0x05, 0];

/// The tag of a primitive, context-specific element.
pub(super) const fn primitive(number: u8) -> u8 {
    0x80 | number
}

/// The tag of a constructed, context-specific element.
pub(super) const fn constructed(number: u8) -> u8 {
    0xa0 | number
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Element<'a> {
    pub(super) tag: u8,
    pub(crate) content: &'a [u8],
    /// Tag, length and content.
    pub(crate) encoded: &'a [u8],
}

/// A cursor over the unread DER bytes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader<'a>(pub(crate) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn next_is(&self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    pub(crate) fn any(&mut self) -> Result<Element<'a>, Malformed> {
        const MULTI_BYTE_TAG: u8 = 0x1f;
        let (&[tag, first], mut rest) = self.0.split_first_chunk().ok_or(Malformed)?;
        require(tag & MULTI_BYTE_TAG != MULTI_BYTE_TAG)?;
        let mut length = usize::from(first);
        if first >= 0x80 {
            let digits = rest.split_off(..length - 0x80).ok_or(Malformed)?;
            require(matches!(digits.len(), 1..=4) && digits[0] != 0)?;
            length = digits.iter().fold(0, |sum, digit| (sum << 8) | usize::from(*digit));
            require(length >= 0x80)?;
        }
        let content = rest.split_off(..length).ok_or(Malformed)?;
        let encoded = &self.0[..self.0.len() - rest.len()];
        self.0 = rest;
        Ok(Element { tag, content, encoded })
    }

    pub(super) fn element(&mut self, tag: u8) -> Result<Element<'a>, Malformed> {
        require(self.next_is(tag))?;
        self.any()
    }

    pub(super) fn content(&mut self, tag: u8) -> Result<&'a [u8], Malformed> {
        Ok(self.element(tag)?.content)
    }

    pub(super) fn nested(&mut self, tag: u8) -> Result<Self, Malformed> {
        self.content(tag).map(Reader)
    }

    /// Like [`Self::nested`], but None if the next element has another tag.
    pub(super) fn optional(&mut self, tag: u8) -> Result<Option<Self>, Malformed> {
        self.next_is(tag).then(|| self.nested(tag)).transpose()
    }

    /// Reads an optional boolean that defaults to false.
    pub(super) fn flag(&mut self) -> Result<bool, Malformed> {
        match self.optional(BOOLEAN)? {
            None | Some(Reader([0])) => Ok(false),
            Some(Reader([0xff])) => Ok(true),
            Some(_) => Err(Malformed),
        }
    }

    /// An integer of any size, in two's complement.
    pub(super) fn big_integer(&mut self, tag: u8) -> Result<&'a [u8], Malformed> {
        let digits = self.content(tag)?;
        require(!matches!(digits, [] | [0, 0..0x80, ..] | [0xff, 0x80..=0xff, ..]))?;
        Ok(digits)
    }

    pub(super) fn integer(&mut self, tag: u8) -> Result<i64, Malformed> {
        let digits = self.big_integer(tag)?;
        require(digits.len() <= 8)?;
        let sign = if digits[0] < 0x80 { 0 } else { -1 };
        Ok(digits.iter().fold(sign, |sum, digit| (sum << 8) | i64::from(*digit)))
    }

    /// An encoded object identifier whose components have at most 31 bits.
    pub(super) fn oid(&mut self) -> Result<&'a [u8], Malformed> {
        let oid = self.big_oid()?;
        let fits = |part: &[u8]| part.len() < 5 || (part.len() == 5 && part[0] < 0x88);
        require(oid_components(oid).all(fits))?;
        Ok(oid)
    }

    /// An encoded object identifier with components of any size.
    pub(super) fn big_oid(&mut self) -> Result<&'a [u8], Malformed> {
        let oid = self.content(OID)?;
        require(oid.last().is_some_and(|last| *last < 0x80))?;
        require(oid_components(oid).all(|part| part[0] != 0x80))?;
        Ok(oid)
    }

    pub(super) fn bit_string(&mut self) -> Result<BitString<'a>, Malformed> {
        let (&unused_bits, bytes) = self.content(BIT_STRING)?.split_first().ok_or(Malformed)?;
        let zeros = bytes.last().map_or(0, |last| last.trailing_zeros().min(7));
        require(u32::from(unused_bits) <= zeros)?;
        Ok(BitString { bytes, unused_bits })
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct BitString<'a> {
    pub(super) bytes: &'a [u8],
    unused_bits: u8,
}

impl<'a> BitString<'a> {
    /// Returns the bytes of the bit string, or `None` if its last byte has unused bits.
    pub(super) fn whole_bytes(self) -> Option<&'a [u8]> {
        (self.unused_bits == 0).then_some(self.bytes)
    }
}

fn oid_components(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}
