//! RangeStream: a range that is sent in chunks, all of one revision.

use std::sync::{Arc, Weak};

use bytes::{BufMut, Bytes, BytesMut};
use etched_proto::etcdserverpb::RangeRequest;
use etched_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use prost::encoding::encoded_len_varint;

use crate::error::Error;
use crate::index::Tree;
use crate::kv::{Kv, field_len};
use crate::large::{RecordSlot, copy_records, field_header};
use crate::limit;
use crate::pins::RevisionPin;
use crate::range::{self, Selection};
use crate::record::Revision;
use crate::shared::{Core, resolve};

/// Maximum number of keys in the first chunk.
pub const FIRST_CHUNK_KEYS: i64 = 10;
/// An oversized chunk is cut off at a multiple of this many keys.
const BATCH: usize = limit(64, 2);
/// Hard limit on the size of a chunk, regardless of the requested size. A chunk may exceed it by one record.
const CHUNK_BYTES_MAX: usize = 64 << 20;

/// One message of a [`RangeStream`].
#[derive(Debug, Clone, PartialEq)]
pub struct Chunk {
    /// Reserved space for the message prefix, followed by the encoded `kvs` fields of `RangeResponse`.
    pub kvs: BytesMut,
    /// Number of keys.
    pub keys: usize,
    /// In the last chunk: whether there are keys beyond the limit.
    pub more: bool,
    /// In the last chunk: the number of all keys in the range.
    pub count: i64,
    /// In the last chunk: the revision of the header. Only that chunk has a header.
    pub final_revision: Option<i64>,
}

impl Chunk {
    /// Spare capacity after the keys, so that appending the final fields does not reallocate.
    const TAIL: usize = 16;

    fn with_prefix(prefix: usize, bytes: usize) -> Self {
        let mut kvs = BytesMut::with_capacity(prefix + bytes + Self::TAIL);
        kvs.put_bytes(0, prefix);
        Self { kvs, keys: 0, more: false, count: 0, final_revision: None }
    }
}

/// Serves a range in chunks of about a given size, all at one revision.
///
/// The chunks are in key order, regardless of the request's sort target. The stream holds no pin between chunks and
/// remembers only the next key, so a compaction above its revision ends the stream. It does not keep the store open.
#[derive(Debug, Clone)]
pub struct RangeStream {
    core: Weak<Core>,
    /// The request, with `key`, `limit` and `revision` set for the next chunk.
    request: RangeRequest,
    /// Number of keys that may still be sent.
    remaining: i64,
    sent: i64,
    header_revision: i64,
    target_bytes: usize,
    done: bool,
}

impl RangeStream {
    pub(crate) fn new(
        core: &Arc<Core>,
        request: &RangeRequest,
        target_bytes: usize,
    ) -> Result<Self, Error> {
        let (revision, current) = {
            let shared = core.indexed()?;
            (shared.resolve(request.revision)?, shared.current)
        };
        let remaining = if request.limit > 0 { request.limit } else { i64::MAX };
        let mut request = request.clone();
        request.revision = revision;
        request.limit = remaining.min(FIRST_CHUNK_KEYS);
        // A sort target without an order would sort each chunk separately, which would duplicate some keys and skip
        // others.
        request.sort_order = SortOrder::None as i32;
        request.sort_target = SortTarget::Key as i32;
        let header_revision = current;
        Ok(Self {
            core: Arc::downgrade(core),
            request,
            remaining,
            sent: 0,
            header_revision,
            target_bytes,
            done: false,
        })
    }

    pub(crate) fn move_to(&mut self, core: &Arc<Core>) {
        self.core = Arc::downgrade(core);
    }

    /// Returns the next chunk, with `prefix` bytes before its keys. None after the last one.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the revision was compacted since the last chunk; [`Error::Records`];
    /// [`Error::Released`].
    pub fn next_chunk(&mut self, prefix: usize) -> Result<Option<Chunk>, Error> {
        if self.done {
            return Ok(None);
        }
        let core = self.core.upgrade().ok_or(Error::Released)?;
        let (tree, _pin) = self.pinned_tree(&core)?;
        let chunk = if self.request.count_only {
            let count = tree.count(range::keys(&self.request), self.request.revision) as i64;
            Chunk {
                count,
                final_revision: Some(self.header_revision),
                ..Chunk::with_prefix(prefix, 0)
            }
        } else {
            self.read(&core, &tree, prefix)?
        };
        self.done = chunk.final_revision.is_some();
        Ok(Some(chunk))
    }

    /// Returns the index, if the revision can still be read.
    fn pinned_tree(&self, core: &Core) -> Result<(Tree, RevisionPin), Error> {
        let shared = core.indexed()?;
        let revision = resolve(self.request.revision, shared.current, shared.compact_revision)?;
        Ok((shared.tree.clone(), core.pins.pin(revision)))
    }

    fn read(&mut self, core: &Core, tree: &Tree, prefix: usize) -> Result<Chunk, Error> {
        let selection = range::select(tree, &self.request, self.request.revision, false);
        let visited = selection.len();
        let counted = selection.count();
        let (mut chunk, last_key) = self.records(core, selection, prefix)?;
        let more = visited > chunk.keys;
        self.sent += chunk.keys as i64;
        self.remaining -= chunk.keys as i64;
        if !more {
            chunk.count = self.sent;
            chunk.final_revision = Some(self.header_revision);
            return Ok(chunk);
        }
        self.request.key = [&*last_key, &[0]].concat().into();
        if self.remaining == 0 {
            let rest = tree.count(range::keys(&self.request), self.request.revision) as i64;
            chunk.more = true;
            chunk.count = self.sent + rest;
            chunk.final_revision = Some(self.header_revision);
            return Ok(chunk);
        }
        let bytes = chunk.kvs.len() - prefix;
        self.adjust_limit(bytes + response_overhead(self.header_revision, counted));
        Ok(chunk)
    }

    /// Reads the records of a chunk, stopping at the key limit or at about twice the target size. Also returns the last
    /// key.
    fn records(
        &self,
        core: &Core,
        selection: Selection,
        prefix: usize,
    ) -> Result<(Chunk, Bytes), Error> {
        let limit = usize::try_from(self.request.limit).unwrap_or(usize::MAX);
        if self.request.keys_only || selection.len() == 0 {
            return chunk_from_kvs(core.range_response(&self.request, selection)?.kvs, prefix);
        }
        let revisions = selection.revisions(&self.request);
        let mut keys = 0;
        let mut bytes = 0;
        let mut fits = |&&len: &&u32| {
            let is_full = bytes > 2 * self.target_bytes && keys % BATCH == 0;
            let fits = keys == 0 || !is_full && bytes <= CHUNK_BYTES_MAX;
            keys += 1;
            bytes += field_len(len as usize);
            fits
        };
        let keys = selection.lens().iter().take(limit).take_while(&mut fits).count();
        self.copy_into_chunk(core, &revisions[..keys], &selection.lens()[..keys], prefix)
    }

    /// Reads the records at `revisions`, whose sizes are `lens`, directly into a new chunk. Also returns the last key.
    fn copy_into_chunk(
        &self,
        core: &Core,
        revisions: &[Revision],
        lens: &[u32],
        prefix: usize,
    ) -> Result<(Chunk, Bytes), Error> {
        let mut end = 0;
        let mut last = 0;
        let fields = revisions.iter().zip(lens).map(|(&revision, &len)| {
            let at = end;
            last = len as usize;
            end += field_len(last);
            RecordSlot::new(revision, at, last)
        });
        let mut slots: Vec<RecordSlot> = fields.collect();
        let mut chunk = Chunk::with_prefix(prefix, end);
        chunk.keys = slots.len();
        chunk.kvs.put_bytes(0, end);
        RecordSlot::sort(&mut slots);
        copy_records(core, &slots, &mut |at, bytes| {
            chunk.kvs[prefix + at..][..bytes.len()].copy_from_slice(bytes);
        })?;
        let last = Kv::from_record(Revision::default(), &chunk.kvs[prefix + end - last..])?;
        let last = Bytes::copy_from_slice(last.key);
        Ok((chunk, last))
    }

    /// Adjusts the key limit of the next chunk, given the size of the previous chunk in bytes.
    fn adjust_limit(&mut self, bytes: usize) {
        let limit = self.request.limit;
        let limit = match bytes {
            _ if bytes < self.target_bytes / 2 => limit.saturating_mul(2),
            _ if bytes > self.target_bytes.saturating_mul(2) => limit / 2,
            _ => limit,
        };
        self.request.limit = limit.max(1).min(self.remaining);
    }
}

/// Makes a chunk of encoded keys. Also returns the last key.
fn chunk_from_kvs(kvs: Vec<Bytes>, prefix: usize) -> Result<(Chunk, Bytes), Error> {
    let mut chunk = Chunk::with_prefix(prefix, kvs.iter().map(|kv| field_len(kv.len())).sum());
    for kv in &kvs {
        let (head, len) = field_header(kv.len());
        chunk.kvs.put_slice(&head[..len]);
        chunk.kvs.put_slice(kv);
    }
    chunk.keys = kvs.len();
    let last = kvs.last().map_or(Ok(Bytes::new()), |last| {
        Ok::<_, Error>(last.slice_ref(Kv::from_record(Revision::default(), last)?.key))
    });
    Ok((chunk, last?))
}

/// Returns the size of a response without its keys, as etcd measures it: a header that holds the revision, plus the
/// `more` and `count` fields.
fn response_overhead(revision: i64, counted: usize) -> usize {
    let header = 1 + encoded_len_varint(revision as u64);
    (1 + 1 + header) + 2 + (1 + encoded_len_varint(counted as u64))
}
