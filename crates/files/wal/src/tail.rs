//! Decides whether the end of the last segment is a torn write or damage.
//!
//! etcd treats a broken final record as torn if one of its sectors is all zeros, or if its length runs past the end of
//! the file. etcd then drops that record and everything after it. However, a sector that the disk lost later, or a
//! flipped bit in a length, looks the same, and acknowledged entries would then vanish silently. Only the last,
//! unsynced write can be torn. Everything after the first broken record must therefore belong to that write, whose
//! records always follow this pattern:
//!
//! ```text
//! state*  ( entry* state? | snapshot )
//! ```
//! The pattern begins with hard states because a hard state that only advances the commit index does not trigger a
//! sync. Later records that do not fit the pattern were written after a sync, so the WAL is damaged rather than torn.
//!
//! After the broken record, two adjacent frames count as records if the checksum of the second continues the checksum
//! of the first. An isolated frame is ignored. If the first broken frame has an invalid length and records follow it,
//! the WAL is also damaged, because eight aligned bytes are never torn. etcd's rule therefore decides only about damage
//! within the very last writes.

use std::io;

use crate::disk::DiskFile;
use crate::record::{self, Frame, HEADER_BYTES};

const CHUNK_BYTES: usize = 256 << 10;

/// What follows the last valid record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tail {
    /// Only zeros.
    Zeros,
    /// Nonzero bytes that may never have been synced.
    Unsynced,
    /// Records that were written after the broken record had been synced.
    Synced {
        /// The file offset of the first such record.
        later: u64,
    },
}

/// Classifies the bytes of the file from `end` on.
pub(crate) fn classify(file: &impl DiskFile, end: u64) -> io::Result<Tail> {
    let bytes = read_rest(file, end)?;
    if bytes.is_empty() {
        return Ok(Tail::Zeros);
    }
    let phase = phase_at_break(&bytes, file.size()? - end);
    let later = find_synced_record(&bytes, phase).map(|at| Tail::Synced { later: end + at as u64 });
    Ok(later.unwrap_or(Tail::Unsynced))
}

/// Reads from `end` through the last chunk that contains nonzero bytes.
fn read_rest(file: &impl DiskFile, end: u64) -> io::Result<Vec<u8>> {
    let size = file.size()?;
    let mut bytes = Vec::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut at = end;
    while at < size {
        at = at.max(file.next_data(at)?);
        let read = file.read_at(at, &mut chunk)?;
        if read == 0 {
            break;
        }
        if !is_zeros(&chunk[..read]) {
            bytes.resize((at - end) as usize, 0);
            bytes.extend_from_slice(&chunk[..read]);
        }
        at += read as u64;
    }
    Ok(bytes)
}

/// Returns whether `bytes` is all zeros. Compares whole blocks for speed, because each startup scans up to 60 MB of
/// zeros in the last segment.
fn is_zeros(bytes: &[u8]) -> bool {
    bytes.chunks(4096).all(|chunk| *chunk == [0; 4096][..chunk.len()])
}

/// Returns the phase in which to start matching the records after the broken frame at the start of `bytes`. `remaining`
/// is the remaining length of the file.
fn phase_at_break(bytes: &[u8], remaining: u64) -> WritePhase {
    let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else { return WritePhase::Complete };
    let frame = Frame::parse(u64::from_le_bytes(*header));
    let fits = frame.is_valid() && HEADER_BYTES as u64 + frame.body_len() <= remaining;
    if frame.header == 0 || fits { WritePhase::States } else { WritePhase::Complete }
}

/// Returns the offset of the first record that cannot belong to the last, unsynced write.
fn find_synced_record(bytes: &[u8], mut phase: WritePhase) -> Option<usize> {
    let mut at = 0;
    while at < bytes.len() {
        let mut is_single = true;
        if let Some(mut record) = CandidateRecord::parse_at(bytes, at) {
            while let Some(next) = record.next_chained(bytes) {
                if is_single && !phase.try_advance(record.kind) {
                    return Some(record.start);
                }
                if !phase.try_advance(next.kind) {
                    return Some(next.start);
                }
                is_single = false;
                record = next;
            }
            if !is_single {
                at = record.end;
            }
        }
        if is_single {
            at += HEADER_BYTES;
        }
    }
    None
}

/// A frame that may be a record.
struct CandidateRecord {
    kind: u64,
    crc: u32,
    start: usize,
    end: usize,
    data: std::ops::Range<usize>,
}

impl CandidateRecord {
    fn parse_at(bytes: &[u8], start: usize) -> Option<Self> {
        let bytes = bytes.get(start..)?;
        let frame = Frame::parse(u64::from_le_bytes(*bytes.first_chunk::<HEADER_BYTES>()?));
        let end = HEADER_BYTES as u64 + frame.body_len();
        if !frame.is_valid() || end > bytes.len() as u64 {
            return None;
        }
        let body = &bytes[HEADER_BYTES..end as usize];
        let envelope = record::parse_envelope(frame, body).ok()?;
        let is_known_kind =
            [record::ENTRY, record::STATE, record::SNAPSHOT].contains(&envelope.kind);
        let data = start + HEADER_BYTES;
        is_known_kind.then(|| Self {
            kind: envelope.kind,
            crc: envelope.crc,
            start,
            end: start + end as usize,
            data: data + envelope.data.start..data + envelope.data.end,
        })
    }

    /// Returns the following record if its checksum chains from this one.
    fn next_chained(&self, bytes: &[u8]) -> Option<Self> {
        let next = Self::parse_at(bytes, self.end)?;
        (crc32c::crc32c_append(self.crc, &bytes[next.data.clone()]) == next.crc).then_some(next)
    }
}

/// The position within the record pattern of the last, unsynced write. See the module documentation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WritePhase {
    States,
    Entries,
    Complete,
}

impl WritePhase {
    /// Advances past a record of type `kind`. Returns false if such a record cannot come next in the same write.
    fn try_advance(&mut self, kind: u64) -> bool {
        *self = match (*self, kind) {
            (Self::States, record::STATE) => Self::States,
            (Self::States | Self::Entries, record::ENTRY) => Self::Entries,
            (Self::States, record::SNAPSHOT) | (Self::Entries, record::STATE) => Self::Complete,
            _ => return false,
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fits(kinds: &[u64]) -> bool {
        let mut phase = WritePhase::States;
        kinds.iter().all(|&kind| phase.try_advance(kind))
    }

    #[test]
    fn is_zeros_detects_nonzero_byte_at_any_position() {
        for len in [0, 1, 63, 64, 65, 200] {
            let mut bytes = vec![0; len];
            assert!(is_zeros(&bytes));
            for at in 0..len {
                bytes[at] = 1;
                assert!(!is_zeros(&bytes), "byte {at} of {len}");
                bytes[at] = 0;
            }
        }
    }

    #[test]
    fn only_certain_record_sequences_can_come_from_a_single_write() {
        use crate::record::{ENTRY as E, SNAPSHOT as M, STATE as S};
        for kinds in [&[S, S, E, E, S][..], &[E], &[S], &[S, M], &[E, S]] {
            assert!(fits(kinds), "{kinds:?}");
        }
        for kinds in [&[E, S, E][..], &[E, S, S], &[M, S], &[E, M], &[S, E, S, M]] {
            assert!(!fits(kinds), "{kinds:?}");
        }
    }
}
