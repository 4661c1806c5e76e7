//! Range: chooses the keys, sorts and counts them, then fetches their records.
//!
//! ```text
//! request ──select──> changes in the index (filtered, sorted, limited) ──fetch──> records ──> response
//! ```
//! Selecting keys needs only the index, even when filtering or sorting by revision or version. Only a sort by value
//! reads the records first. The limit applies after sorting.

use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use etched_proto::etcdserverpb::RangeRequest;
use etched_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etched_proto::raw::RawRangeResponse;

use crate::error::Error;
use crate::index::{Entry, KeyRange, Tree};
use crate::keys_only::{self, lease_field};
use crate::kv::{Kv, field_len};
use crate::limit;
use crate::record::{Record, Revision};
use crate::shared::Core;

/// Maximum number of keys to select while holding the lock. Larger selections use a clone of the tree.
const PAGE_MAX: usize = limit(1024, 3);

/// The keys of a response, before their records are read.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    /// In key order.
    entries: Vec<Entry>,
    /// For `keys_only` requests: the encoded `KeyValue` of each entry without its lease, and the end offset of each.
    encoded: (BytesMut, Vec<usize>),
    /// See [`Selection::lens`].
    lens: Option<Vec<u32>>,
    bytes: usize,
    /// Number of keys in the range, without limit and filters.
    count: usize,
}

pub(crate) fn has_revision_filters(request: &RangeRequest) -> bool {
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    bounds.iter().any(|&bound| bound != 0)
}

pub(crate) fn keys(request: &RangeRequest) -> KeyRange<'_> {
    KeyRange::new(&request.key, &request.range_end)
}

/// Rejects a sort target that does not exist. etcd panics on it, see [`Error::UnknownSortTarget`].
pub(crate) fn check_target(request: &RangeRequest) -> Result<(), Error> {
    SortTarget::try_from(request.sort_target).map(|_| ()).map_err(|_| Error::UnknownSortTarget)
}

/// Returns whether the selection is cheap enough to run under the lock. That is true for a single key. At the current
/// revision, it is also true for a count, and for a range with at most `PAGE_MAX` keys.
pub(crate) fn is_small(tree: &Tree, request: &RangeRequest, revision: i64, current: i64) -> bool {
    if matches!(keys(request), KeyRange::One(_)) {
        return true;
    }
    let limit = fetch_limit(request).unwrap_or(usize::MAX);
    revision == current
        && (request.count_only
            || limit <= PAGE_MAX
            || tree.count(keys(request), revision) <= PAGE_MAX)
}

/// Returns the number of keys to visit: one more than the limit, or `None` for all keys.
///
/// Sorting and filtering need all keys. That includes a sort target without an order, for which etcd sorts only the
/// first keys.
fn fetch_limit(request: &RangeRequest) -> Option<usize> {
    let limit = usize::try_from(request.limit).ok().filter(|&limit| limit > 0)?;
    let all = !is_key_order(request) || has_revision_filters(request);
    (!all).then(|| limit.saturating_add(1))
}

/// Selects keys from the index at `revision`. If `count_all` is set, counts the whole range. Otherwise records the
/// length of each record.
pub(crate) fn select(
    tree: &Tree,
    request: &RangeRequest,
    revision: i64,
    count_all: bool,
) -> Selection {
    let keys = keys(request);
    let lens = (!count_all).then(Vec::new);
    let mut selection = Selection { lens, ..Selection::default() };
    if request.count_only {
        selection.count = tree.count(keys, revision);
        return selection;
    }
    let limit = fetch_limit(request).unwrap_or(usize::MAX);
    tree.visit(keys, revision, |key, entry| {
        selection.count += 1;
        if matches_filters(request, entry) {
            selection.push(request, key, entry);
        }
        if selection.count < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    if count_all && selection.count == limit {
        selection.count = tree.count(keys, revision);
    }
    debug_assert!(selection.len() <= selection.count, "the count covers the selected keys");
    selection
}

pub(crate) fn matches_filters(request: &RangeRequest, entry: Entry) -> bool {
    let is_in_bounds = |revision: i64, min: i64, max: i64| {
        (max == 0 || revision <= max) && (min == 0 || revision >= min)
    };
    is_in_bounds(entry.main(), request.min_mod_revision, request.max_mod_revision)
        && is_in_bounds(entry.created(), request.min_create_revision, request.max_create_revision)
}

/// The size of a response, before any of its records is read.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RangeSize {
    /// Keys in the response.
    pub(crate) keys: usize,
    /// Total size of the `kvs` fields in bytes. This is only an upper bound if the response is not in key order. With
    /// `keys_only`, it includes the whole record of each leased key, because that record must be read.
    pub(crate) bytes: usize,
    /// Whether one of the first `keys` keys has a lease.
    pub(crate) has_leases: bool,
    pub(crate) more: bool,
    pub(crate) count: usize,
    /// Whether counting stopped at the limit, so that `count` may be too low.
    is_count_partial: bool,
}

/// Computes the size of the response to a request without `count_only`.
pub(crate) fn measure(tree: &Tree, request: &RangeRequest, revision: i64) -> RangeSize {
    let limit = fetch_limit(request).unwrap_or(usize::MAX);
    let by_value = request.sort_target == SortTarget::Value as i32;
    let result_limit = if by_value { usize::MAX } else { result_limit(request) };
    let mut measure = RangeSize::default();
    let mut matched = 0;
    let mut all = 0;
    let mut largest = 0;
    tree.visit(keys(request), revision, |key, entry| {
        measure.count += 1;
        if matches_filters(request, entry) {
            let len = field_len(read_len(request, key, entry));
            matched += 1;
            all += len;
            largest = largest.max(len);
            if matched <= result_limit {
                measure.bytes += len;
                measure.has_leases |= entry.has_lease();
            }
        }
        if measure.count < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    if !is_key_order(request) {
        // Which keys survive the limit is unknown until they are sorted.
        measure.bytes = all.min(largest.saturating_mul(result_limit));
    }
    measure.is_count_partial = measure.count == limit;
    measure.keys = matched.min(result_limit);
    measure.more = matched > result_limit;
    measure
}

impl RangeSize {
    /// Extends `count` to cover the whole range if counting stopped at the limit.
    pub(crate) fn with_total_count(
        mut self,
        tree: &Tree,
        request: &RangeRequest,
        revision: i64,
    ) -> Self {
        if std::mem::take(&mut self.is_count_partial) {
            self.count = tree.count(keys(request), revision);
        }
        self
    }
}

/// Whether the response has the first matching keys of the range, in key order.
pub(crate) fn is_key_order(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Key as i32 && descending_order(request) != Some(true)
}

/// Returns the size of each record that the response needs, excluding the keys for which `is_deleted` returns true.
/// `new_keys` is the number of keys that the transaction has put so far, which may use up part of the limit.
pub(crate) fn needed_lens(
    tree: &Tree,
    request: &RangeRequest,
    revision: i64,
    is_deleted: impl Fn(&[u8]) -> bool,
    new_keys: usize,
) -> Vec<usize> {
    let limit = fetch_limit(request).unwrap_or(usize::MAX);
    let mut selection = Selection::default();
    let mut lens = Vec::new();
    tree.visit(keys(request), revision, |key, entry| {
        if matches_filters(request, entry) && !is_deleted(key) {
            selection.entries.push(entry);
            lens.push(field_len(kv_len(request, key, entry)));
        }
        if lens.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    if request.sort_target == SortTarget::Value as i32 {
        return lens;
    }
    let positions = selection.positions(request).into_iter();
    positions.take(result_limit(request).saturating_sub(new_keys)).map(|at| lens[at]).collect()
}

/// Bytes of the response for one key, without the tag and length of its field. With `keys_only`, the lease is left out.
pub(crate) fn kv_len(request: &RangeRequest, key: &[u8], entry: Entry) -> usize {
    let tail = if needs_no_values(request) { 0 } else { entry.tail() as usize };
    key_only(key, entry).encoded_len() + tail
}

/// Like [`kv_len`], but counts the whole record if it must be read for its lease.
fn read_len(request: &RangeRequest, key: &[u8], entry: Entry) -> usize {
    let is_read_for_lease = needs_no_values(request) && entry.has_lease();
    kv_len(request, key, entry) + if is_read_for_lease { entry.tail() as usize } else { 0 }
}

/// The response for a key in a request with `keys_only`, without its lease.
pub(crate) fn key_only(key: &[u8], entry: Entry) -> Kv<'_> {
    Kv {
        key,
        create_revision: entry.created(),
        mod_revision: entry.main(),
        version: entry.version(),
        ..Kv::default()
    }
}

/// Whether the response can be built from the index alone, apart from lease ids.
pub(crate) fn needs_no_values(request: &RangeRequest) -> bool {
    request.keys_only && request.sort_target != SortTarget::Value as i32
}

impl Selection {
    fn push(&mut self, request: &RangeRequest, key: &[u8], entry: Entry) {
        self.entries.push(entry);
        if needs_no_values(request) {
            let (out, ends) = &mut self.encoded;
            let kv = key_only(key, entry);
            out.reserve(kv.encoded_len());
            kv.encode_into(out);
            ends.push(out.len());
            self.bytes += read_len(request, key, entry);
            return;
        }
        let len = kv_len(request, key, entry);
        self.bytes += field_len(len);
        if let Some(lens) = &mut self.lens {
            lens.push(len as u32);
        }
    }

    /// Returns the size of each entry's record. Available only for a chunk of a stream, and only if the response needs
    /// values.
    pub(crate) fn lens(&self) -> &[u32] {
        self.lens.as_deref().unwrap_or_default()
    }

    /// Bytes of the records that were selected.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// The revisions of the records that the response needs, in the order that [`Selection::into_response`] expects.
    pub(crate) fn revisions(&self, request: &RangeRequest) -> Vec<Revision> {
        match descending_order(request) {
            // All records are needed, because their values determine which keys fall within the limit.
            Some(_) if request.sort_target == SortTarget::Value as i32 => {
                self.entries.iter().map(|entry| entry.revision()).collect()
            }
            _ => self.positions(request).iter().map(|&at| self.entries[at].revision()).collect(),
        }
    }

    /// Builds the response from the records for [`Selection::revisions`]. Must not be used if [`needs_no_values`] is
    /// true for the request.
    pub(crate) fn into_response(
        self,
        request: &RangeRequest,
        records: Vec<Record>,
    ) -> Result<RawRangeResponse, Error> {
        let kvs = if request.sort_target == SortTarget::Value as i32 {
            sort_by_value(request, &self.entries, records)?
        } else {
            records.into_iter().map(|record| record.bytes).collect()
        };
        Ok(self.build_response(request, kvs))
    }

    /// Makes the response to a request that [`needs_no_values`].
    fn into_keys_only_response(
        mut self,
        core: &Core,
        request: &RangeRequest,
    ) -> Result<RawRangeResponse, Error> {
        let positions = self.positions(request);
        let mut leases =
            keys_only::leases(core, positions.iter().map(|&at| self.entries[at]))?.into_iter();
        let (encoded, ends) = std::mem::take(&mut self.encoded);
        let encoded = encoded.freeze();
        let kv = |at: usize| {
            let span = if at == 0 { 0..ends[0] } else { ends[at - 1]..ends[at] };
            if !self.entries[at].has_lease() {
                return encoded.slice(span);
            }
            let lease = lease_field(leases.next().expect("a lease was read for every leased key"));
            let mut kv = BytesMut::with_capacity(span.len() + lease.encoded_len());
            kv.extend_from_slice(&encoded[span]);
            lease.encode_into(&mut kv);
            kv.freeze()
        };
        Ok(self.build_response(request, positions.into_iter().map(kv).collect()))
    }

    fn build_response(&self, request: &RangeRequest, kvs: Vec<Bytes>) -> RawRangeResponse {
        let expected = self.len().min(result_limit(request));
        assert_eq!(kvs.len(), expected, "an answer has each selected key up to its limit");
        RawRangeResponse {
            header: None,
            kvs,
            more: self.len() > expected,
            count: self.count as i64,
        }
    }

    /// Returns the indexes into `entries` in response order, up to the limit. Must not be used for a sort by value.
    fn positions(&self, request: &RangeRequest) -> Vec<usize> {
        let mut positions: Vec<usize> = (0..self.entries.len()).collect();
        let sort_by = |positions: &mut Vec<usize>, field: fn(Entry) -> i64, descending: bool| {
            positions.sort_by(|&a, &b| {
                let ordering = field(self.entries[a]).cmp(&field(self.entries[b]));
                if descending { ordering.reverse() } else { ordering }
            });
        };
        if let Some(descending) = descending_order(request) {
            match SortTarget::try_from(request.sort_target) {
                Ok(SortTarget::Version) => sort_by(&mut positions, Entry::version, descending),
                Ok(SortTarget::Create) => sort_by(&mut positions, Entry::created, descending),
                Ok(SortTarget::Mod) => sort_by(&mut positions, Entry::main, descending),
                _ if descending => positions.reverse(),
                _ => {}
            }
        }
        positions.truncate(result_limit(request));
        positions
    }
}

/// Returns whether the sort order is descending, or `None` if the response is not sorted. If the request has no sort
/// order, any target other than the key sorts in ascending order. An unknown sort order disables sorting.
fn descending_order(request: &RangeRequest) -> Option<bool> {
    match SortOrder::try_from(request.sort_order) {
        Ok(SortOrder::None) => (request.sort_target != SortTarget::Key as i32).then_some(false),
        Ok(SortOrder::Ascend) => Some(false),
        Ok(SortOrder::Descend) => Some(true),
        Err(_) => None,
    }
}

fn result_limit(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX)
}

/// Sorts records by their values, and applies the limit. Removes the values if the request has `keys_only`.
fn sort_by_value(
    request: &RangeRequest,
    entries: &[Entry],
    records: Vec<Record>,
) -> Result<Vec<Bytes>, Error> {
    let mut sorted: Vec<(Bytes, Bytes)> = Vec::with_capacity(records.len());
    for (record, entry) in records.into_iter().zip(entries) {
        let value = Kv::from_record(entry.revision(), &record.bytes)?.value;
        sorted.push((record.bytes.slice_ref(value), record.bytes));
    }
    match descending_order(request) {
        Some(true) => sorted.sort_by(|a, b| b.0.cmp(&a.0)),
        Some(false) => sorted.sort_by(|a, b| a.0.cmp(&b.0)),
        None => {}
    }
    sorted.truncate(result_limit(request));
    let kept = sorted.into_iter().map(|(_, bytes)| bytes);
    if request.keys_only {
        kept.map(|bytes| without_value(&bytes)).collect()
    } else {
        Ok(kept.collect())
    }
}

fn without_value(bytes: &Bytes) -> Result<Bytes, Error> {
    let kv = Kv::from_record(Revision::default(), bytes)?;
    Ok(Kv { value: &[], ..kv }.encode())
}

impl Core {
    /// Reads the records of a selection and builds the response. The caller must hold a pin or be the writer.
    pub(crate) fn range_response(
        &self,
        request: &RangeRequest,
        selection: Selection,
    ) -> Result<RawRangeResponse, Error> {
        if needs_no_values(request) {
            return selection.into_keys_only_response(self, request);
        }
        let records = self.fetch(&selection.revisions(request))?;
        selection.into_response(request, records)
    }
}
