//! The binary format of backup objects, and the protobuf messages that they contain.
//!
//! ```text
//! 50 2A 4D 18 | 0C 00 00 00 | "ebk1" | CRC-32C, u32 LE | length of the contents, u32 LE | zstd frame
//! ```
//! The first 20 bytes are a zstd skippable frame, so `zstd -d` can read an object. The CRC covers all bytes after it.
//! The contents are a protobuf message or a part of a snapshot. `ebk1` is the format version.

use std::io::Read as _;

use bytes::Bytes;
use etched_proto::authpb::{Role, User};
use etched_proto::etcdserverpb::{AlarmMember, Member};
use etched_proto::leasepb::Lease;
use etched_proto::mvccpb::event::EventType;
use etched_proto::mvccpb::{Event, KeyValue};
use prost::Message as _;

/// The header of a skippable frame with a 12-byte payload, followed by the format version.
const MAGIC: [u8; 12] = *b"\x50\x2A\x4D\x18\x0C\x00\x00\x00ebk1";
/// Size of the skippable frame, including the CRC and the length.
const HEADER_BYTES: usize = MAGIC.len() + 8;
/// Maximum size of an object's contents. A piece is a few megabytes unless it contains a single large event.
pub(crate) const CONTENT_BYTES_MAX: usize = 1 << 30;
/// zstd's default level, which is eight times as fast as gzip and compresses better.
const COMPRESSION_LEVEL: i32 = zstd::DEFAULT_COMPRESSION_LEVEL;

/// The contents of a piece.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PieceContent {
    #[prost(message, repeated, tag = "1")]
    pub(crate) batches: Vec<Batch>,
    /// The leases that these events refer to, with their TTLs. Including them makes each piece readable without its
    /// predecessors.
    #[prost(message, repeated, tag = "2")]
    pub(crate) leases: Vec<Lease>,
    /// The most recent change. It is set even if this piece contains no changes.
    #[prost(message, optional, tag = "3")]
    pub(crate) last_change: Option<LastChange>,
    #[prost(message, optional, tag = "4")]
    pub(crate) fingerprint: Option<Fingerprint>,
    /// The cluster's compact revisions during this piece, starting with the compact revision in effect before the
    /// piece.
    #[prost(int64, repeated, tag = "5")]
    pub(crate) floors: Vec<i64>,
    /// The revisions that may have been written while authentication was enabled.
    #[prost(message, repeated, tag = "6")]
    pub(crate) protected: Vec<Revisions>,
}

/// A [`PieceContent`] whose batches stay encoded. A running backup needs much less memory this way.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct EncodedPiece {
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub(crate) batches: Vec<Vec<u8>>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) leases: Vec<Lease>,
    #[prost(message, optional, tag = "3")]
    pub(crate) last_change: Option<LastChange>,
    #[prost(message, optional, tag = "4")]
    pub(crate) fingerprint: Option<Fingerprint>,
    /// The cluster's compact revisions during this piece, starting with the compact revision in effect before the
    /// piece.
    #[prost(int64, repeated, tag = "5")]
    pub(crate) floors: Vec<i64>,
    /// The revisions that may have been written while authentication was enabled.
    #[prost(message, repeated, tag = "6")]
    pub(crate) protected: Vec<Revisions>,
}

impl EncodedPiece {
    /// Starts a new, empty batch.
    pub(crate) fn begin_batch(&mut self, time: i64) {
        self.batches.push(Batch { time, events: Vec::new() }.encode_to_vec());
    }

    /// Appends an event to the last batch. Protobuf merges the repeated fields of concatenated messages.
    pub(crate) fn push(&mut self, event: Event) {
        let batch = self.batches.last_mut().expect("a batch is open");
        Batch { time: 0, events: vec![event] }.encode(batch).expect("writing to a Vec cannot fail");
    }

    /// The memory that a reader needs for the decoded events.
    pub(crate) fn memory(&self) -> Result<usize, prost::DecodeError> {
        /// A batch whose events are only counted.
        #[derive(prost::Message)]
        struct Counted {
            #[prost(message, repeated, tag = "2")]
            events: Vec<()>,
        }
        let memory = |batch: &Vec<u8>| {
            Ok(Counted::decode(&**batch)?.events.len() * size_of::<Event>() + batch.len())
        };
        self.batches.iter().map(memory).sum()
    }
}

/// A range of revisions, including both ends.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Revisions {
    #[prost(int64, tag = "1")]
    pub(crate) first: i64,
    #[prost(int64, tag = "2")]
    pub(crate) last: i64,
}

/// The last change of the last complete revision. A cluster that lacks this change has a different history, even if its
/// ID, term and revision match.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct LastChange {
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) key: Bytes,
    /// None if the key was deleted.
    #[prost(fixed32, optional, tag = "3")]
    pub(crate) checksum: Option<u32>,
}

impl LastChange {
    pub(crate) fn from_event(event: &Event) -> Option<Self> {
        let kv = event.kv.as_ref()?;
        let checksum = (event.r#type() == EventType::Put).then(|| checksum(kv));
        Some(Self { revision: kv.mod_revision, key: kv.key.clone(), checksum })
    }
}

/// Computes a checksum over a key, its value, its revisions and its lease.
pub(crate) fn checksum(kv: &KeyValue) -> u32 {
    crc32c::crc32c(&kv.encode_to_vec())
}

/// Returns the in-memory size of a decoded event. For a deletion, this is ten times the encoded size.
pub(crate) fn memory(event: &Event) -> usize {
    size_of::<Event>() + event.encoded_len()
}

/// Changes that were seen at the same time.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Batch {
    #[prost(int64, tag = "1")]
    pub(crate) time: i64,
    #[prost(message, repeated, tag = "2")]
    pub(crate) events: Vec<Event>,
}

/// The contents of a base object, which is the manifest of a snapshot. It contains no secrets and is never encrypted.
/// The snapshot itself ends with a hash of its bytes.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct BaseContent {
    #[prost(uint64, tag = "1")]
    pub(crate) bytes: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) parts: u32,
    /// The auth state in the snapshot.
    #[prost(message, optional, tag = "3")]
    pub(crate) auth: Option<Auth>,
    /// The checksums of the parts, if they are encrypted.
    #[prost(fixed32, repeated, tag = "4")]
    pub(crate) checksums: Vec<u32>,
    /// Whether the writer verified that the snapshot contains the revision in the base's name. If not, that revision
    /// may be too high.
    #[prost(bool, tag = "5")]
    pub(crate) is_checked: bool,
    #[prost(message, optional, tag = "6")]
    pub(crate) fingerprint: Option<Fingerprint>,
    /// The oldest revision that any snapshot of the timeline contained when this base was written. It is 0 if the
    /// writer was a release that does not store the marker objects in the `notes` directory.
    #[prost(int64, tag = "7")]
    pub(crate) oldest: i64,
}

/// A digest of a cluster's keys and values at one revision. It is never encrypted.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Fingerprint {
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    #[prost(uint64, tag = "2")]
    pub(crate) keys: u64,
    /// Whether the digest covers all keys. Otherwise it covers only the lowest keys.
    #[prost(bool, tag = "3")]
    pub(crate) is_whole: bool,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) digest: Vec<u8>,
    /// As [`State::raft_term`], which a writer without the secret key cannot read. 0 if it is not known.
    #[prost(uint64, tag = "5")]
    pub(crate) raft_term: u64,
}

/// Whether authentication is enabled, and the revision of users and roles. Enabling authentication does not change that
/// revision.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Auth {
    #[prost(bool, tag = "1")]
    pub enabled: bool,
    #[prost(uint64, tag = "2")]
    pub revision: u64,
}

/// A point-in-time record of the cluster state that a watch does not report.
#[derive(Clone, PartialEq, prost::Message)]
pub struct State {
    #[prost(int64, tag = "1")]
    pub revision: i64,
    #[prost(int64, tag = "2")]
    pub time: i64,
    /// A decrease means that the cluster was restored from a snapshot.
    #[prost(uint64, tag = "3")]
    pub raft_term: u64,
    #[prost(message, repeated, tag = "4")]
    pub members: Vec<Member>,
    #[prost(message, repeated, tag = "5")]
    pub alarms: Vec<AlarmMember>,
    #[prost(message, optional, tag = "6")]
    pub auth: Option<Auth>,
    /// The users without their passwords, which etcd exposes only in snapshots.
    #[prost(message, repeated, tag = "7")]
    pub users: Vec<User>,
    #[prost(message, repeated, tag = "8")]
    pub roles: Vec<Role>,
}

/// Compresses `content` and prepends the object header.
///
/// # Errors
/// Fails if `content` is larger than [`CONTENT_BYTES_MAX`].
pub(crate) fn pack(content: &[u8]) -> Result<Vec<u8>, String> {
    let length = u32::try_from(content.len()).ok().filter(|_| content.len() <= CONTENT_BYTES_MAX);
    let length =
        length.ok_or_else(|| format!("its size of {} bytes exceeds the limit", content.len()))?;
    let frame =
        zstd::bulk::compress(content, COMPRESSION_LEVEL).map_err(|error| error.to_string())?;
    let crc = crc32c::crc32c_append(crc32c::crc32c(&length.to_le_bytes()), &frame);
    let mut object = Vec::with_capacity(HEADER_BYTES + frame.len());
    object.extend_from_slice(&MAGIC);
    object.extend_from_slice(&crc.to_le_bytes());
    object.extend_from_slice(&length.to_le_bytes());
    object.extend_from_slice(&frame);
    Ok(object)
}

/// Verifies an object's header and checksum. Returns the uncompressed length and the zstd frame.
fn check_header(object: &[u8]) -> Result<(usize, &[u8]), String> {
    let Some((head, frame)) = object.split_at_checked(HEADER_BYTES) else {
        return Err(format!("it has only {} bytes", object.len()));
    };
    let (version, fields) = head.split_at(MAGIC.len());
    if version != MAGIC {
        let other = version[..8] == MAGIC[..8] && version[8..11] == MAGIC[8..11];
        return Err(match other {
            true => "it was written by a newer version of etchedutl".to_owned(),
            false => "it is not a backup object".to_owned(),
        });
    }
    let (crc, length) = fields.split_at(4);
    if crc32c::crc32c_append(crc32c::crc32c(length), frame).to_le_bytes() != *crc {
        return Err("its checksum is wrong".to_owned());
    }
    let length =
        u32::from_le_bytes(length.try_into().expect("the slice is four bytes long")) as usize;
    if length > CONTENT_BYTES_MAX {
        return Err(format!("its recorded length of {length} bytes exceeds the limit"));
    }
    Ok((length, frame))
}

/// Verifies and decompresses an object.
///
/// # Errors
/// Returns a description of the problem if the object is truncated or corrupt.
pub(crate) fn unpack(object: &[u8]) -> Result<Vec<u8>, String> {
    let (length, frame) = check_header(object)?;
    let mut content = Vec::new();
    let mut decoder = zstd::Decoder::with_buffer(frame).map_err(|error| error.to_string())?;
    let read = decoder.by_ref().take(length as u64 + 1).read_to_end(&mut content);
    read.map_err(|error| error.to_string())?;
    if content.len() != length {
        return Err("its length differs from the recorded length".to_owned());
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_encoded_one_by_one_match_prost_encoding() {
        let event = |key: &'static str| Event {
            kv: Some(KeyValue { key: key.into(), ..KeyValue::default() }),
            ..Event::default()
        };
        let batches = vec![
            Batch { time: 5, events: vec![event("a"), event("b")] },
            Batch { time: 7, events: vec![event("c")] },
        ];
        let mut encoded = EncodedPiece::default();
        for batch in &batches {
            encoded.begin_batch(batch.time);
            batch.events.iter().for_each(|event| encoded.push(event.clone()));
        }
        let decoded = PieceContent { batches, ..PieceContent::default() };
        assert_eq!(encoded.encode_to_vec(), decoded.encode_to_vec());
        assert_eq!(encoded.memory().unwrap() / size_of::<Event>(), 3);
    }

    #[test]
    fn unpack_detects_any_corrupt_byte_or_truncation() {
        let content = b"a value, a value, another value".repeat(3);
        let object = pack(&content).unwrap();
        assert_eq!(unpack(&object).as_ref(), Ok(&content));
        assert_eq!(zstd::decode_all(&object[..]).unwrap(), content, "as zstd -d reads it");
        for at in 0..object.len() {
            let mut damaged = object.clone();
            damaged[at] ^= 4;
            assert!(unpack(&damaged).is_err(), "byte {at}");
            assert!(unpack(&object[..at]).is_err(), "cut at {at}");
        }
    }
}
