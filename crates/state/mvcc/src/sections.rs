//! Caches checksums for sections (ranges of revisions), so that hashing a compaction rereads only the sections that
//! changed.
//!
//! The CRC of two concatenated byte strings can be computed from their CRCs and the length of the second. A compaction
//! hashes all records since the previous compaction, plus each older record that is still the newest of its key. The
//! set of hashed records in a section can therefore only shrink. If the count is unchanged, so is the set.
//!
//! Sections are not persisted, so the first compaction after a restart reads all records.

use crate::limit;
use crate::record::Revision;

/// A section ends when it reaches this many bytes. When one record is removed, the rest of its section must be reread.
const SECTION_BYTES: usize = limit(64 << 10, 150);
/// The polynomial of CRC-32C, with the lowest power in the highest bit.
const POLYNOMIAL: u32 = 0x82F6_3B78;
/// The polynomial 1.
const ONE: u32 = 1 << 31;

/// A summary of the hashed records after the previous section, up to and including `last`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Section {
    pub(crate) last: Revision,
    pub(crate) records: usize,
    bytes: usize,
    crc: u32,
}

/// Sections in ascending order, without gaps.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sections(Vec<Section>);

impl Sections {
    /// The sections that end at or below this main revision.
    pub(crate) fn up_to(&self, main: i64) -> &[Section] {
        &self.0[..self.0.partition_point(|section| section.last.main <= main)]
    }

    /// Appends a record. `pieces` are the byte strings to hash for it.
    pub(crate) fn push_record(&mut self, revision: Revision, pieces: [&[u8]; 2]) {
        if self.0.last().is_none_or(|section| section.bytes >= SECTION_BYTES) {
            self.0.push(Section { last: revision, records: 0, bytes: 0, crc: 0 });
        }
        let section = self.0.last_mut().expect("a section was just added if there was none");
        section.last = revision;
        section.records += 1;
        for piece in pieces {
            section.bytes += piece.len();
            section.crc = crc32c::crc32c_append(section.crc, piece);
        }
    }

    /// Appends a section whose records have not changed. Small sections are joined.
    pub(crate) fn push(&mut self, next: Section) {
        match self.0.last_mut() {
            Some(section) if section.bytes + next.bytes <= SECTION_BYTES => {
                let records = section.records + next.records;
                let bytes = section.bytes + next.bytes;
                *section = Section {
                    last: next.last,
                    records,
                    bytes,
                    crc: combine_crc(section.crc, &next),
                };
            }
            _ => self.0.push(next),
        }
    }

    /// Extends the checksum `before` with the contents of all sections.
    pub(crate) fn crc_after(&self, before: u32) -> u32 {
        self.0.iter().fold(before, combine_crc)
    }
}

/// Equivalent to `crc32c_combine`, but about a hundred times faster.
fn combine_crc(crc: u32, section: &Section) -> u32 {
    // Each byte that follows multiplies the checksum by x to the power of 8.
    let mut crc = crc;
    let mut factor = ONE >> 8;
    let mut bytes = section.bytes;
    while bytes > 0 {
        if bytes & 1 == 1 {
            crc = multiply(crc, factor);
        }
        factor = multiply(factor, factor);
        bytes >>= 1;
    }
    crc ^ section.crc
}

/// The product of two polynomials, modulo [`POLYNOMIAL`].
fn multiply(one: u32, mut other: u32) -> u32 {
    let mut product = 0;
    for power in 0..32 {
        product ^= if one & ONE >> power == 0 { 0 } else { other };
        other = other >> 1 ^ if other & 1 == 0 { 0 } else { POLYNOMIAL };
    }
    product
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_section_crc_matches_crc_of_all_bytes() {
        let bytes: Vec<u8> = (0..300_000_u64).map(|at| (at * at / 7) as u8).collect();
        let mut sections = Sections::default();
        let mut start = 0;
        for (main, length) in (2..).zip([0, 1, 18, 255, 3, 4096, 70_001, 9, 200_000]) {
            let mut one = Sections::default();
            one.push_record(Revision::start_of(main), [&bytes[start..start + length], &[]]);
            sections.push(one.0[0]);
            start += length;
            assert_eq!(sections.crc_after(77), crc32c::crc32c_append(77, &bytes[..start]));
        }
    }
}
