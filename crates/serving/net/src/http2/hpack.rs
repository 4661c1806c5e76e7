//! Decodes a client's header blocks (HPACK, RFC 7541).
//!
//! The decoder tracks the client's dynamic table, so that it can decode any block. It reports the blocks that etcd's
//! library accepts but h2 would reject. h2 also rejects every block that this decoder cannot read.
//!
//! A block is decoded a second time if its fields are needed for rewriting. To allow this, the block's changes to the
//! table can be undone, and the entries that it evicts stay in memory until the block has been fully processed.

use http::uri::{Authority, PathAndQuery, Scheme};

use super::huffman;
use super::spelling::ESCAPE;

/// Maximum size of the headers of one request.
pub(super) const HEADERS_BYTES_MAX: u32 = 1 << 20;
/// Maximum size of the dynamic table. A client may choose a smaller size.
const TABLE_BYTES_MAX: usize = 4096;
/// Size that is counted for an entry in addition to its name and value.
const ENTRY_OVERHEAD: usize = 32;
/// Maximum number of bytes of evicted entries kept in memory between blocks.
const EVICTED_BYTES_MAX: usize = 4096;
/// Maximum number of evicted entries kept. The byte limit is not enough, because entries may be empty.
const EVICTED_ENTRIES_MAX: usize = 128;
/// h2 closes the connection if the fields of a block exceed this size.
const FIELDS_BYTES_MAX: usize = 4 * HEADERS_BYTES_MAX as usize;

/// HPACK's static table.
const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// How h2 treats a header field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FieldValidity {
    /// h2 and etcd's library agree: both accept the field, or both reject the request.
    Accepted,
    /// h2 rejects the request, but etcd's library accepts it.
    NeedsRewrite,
    /// h2 closes the connection, but etcd's library only rejects the request.
    Invalid,
}

/// The error for a header block that cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Malformed;

/// A client's HPACK dynamic table. It also keeps its state from before the last block, so that the block can be
/// replayed.
#[derive(Debug)]
pub(super) struct DynamicTable {
    /// Names and values of all entries, the oldest first.
    bytes: Vec<u8>,
    entries: Vec<Entry>,
    state: State,
    /// The state before the last block.
    before: State,
}

/// The table's counters and offsets. Apart from appending entries, a block changes only these values.
#[derive(Debug, Clone, Copy)]
struct State {
    /// Lengths of `bytes` and `entries`.
    bytes: usize,
    entries: usize,
    /// Index of the first entry that has not been evicted.
    first: usize,
    /// The table size as HPACK defines it, including the overhead of each entry.
    size: usize,
    size_max: usize,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    start: usize,
    value: usize,
    end: usize,
    validity: FieldValidity,
}

impl Default for DynamicTable {
    fn default() -> Self {
        let state = State { bytes: 0, entries: 0, first: 0, size: 0, size_max: TABLE_BYTES_MAX };
        Self { bytes: Vec::new(), entries: Vec::new(), state, before: state }
    }
}

impl DynamicTable {
    /// Decodes a block and updates the table. Returns the worst validity among its fields.
    ///
    /// # Errors
    /// [`Malformed`]. The table must not be used after that.
    pub(super) fn decode_block(&mut self, block: &[u8]) -> Result<FieldValidity, Malformed> {
        self.before = self.state;
        let mut worst = FieldValidity::Accepted;
        self.read(block, |_, _, validity| worst = worst.max(validity))?;
        Ok(worst)
    }

    /// Reads the last block again, and calls `visit` for its fields.
    pub(super) fn replay_block(
        &mut self,
        block: &[u8],
        visit: impl FnMut(&[u8], &[u8], FieldValidity),
    ) {
        self.bytes.truncate(self.before.bytes);
        self.entries.truncate(self.before.entries);
        self.state = self.before;
        let read = self.read(block, visit);
        debug_assert!(read.is_ok(), "the block was decoded successfully before");
    }

    /// Frees evicted entries, and the memory used by a large block. Must be called after each block.
    pub(super) fn drop_evicted(&mut self) {
        let evicted = self.state.first;
        let bytes = self.entries.get(evicted).map_or(self.bytes.len(), |entry| entry.start);
        if self.bytes.capacity() > 8 * EVICTED_BYTES_MAX {
            self.bytes.shrink_to(4 * EVICTED_BYTES_MAX);
        }
        if bytes < EVICTED_BYTES_MAX && evicted < EVICTED_ENTRIES_MAX {
            return;
        }
        self.bytes.drain(..bytes);
        self.entries.drain(..evicted);
        for entry in &mut self.entries {
            entry.start -= bytes;
            entry.value -= bytes;
            entry.end -= bytes;
        }
        self.bytes.shrink_to(4 * EVICTED_BYTES_MAX);
        self.entries.shrink_to(2 * EVICTED_ENTRIES_MAX);
        self.state.first = 0;
        self.state.bytes = self.bytes.len();
        self.state.entries = self.entries.len();
    }

    fn read(
        &mut self,
        mut block: &[u8],
        mut visit: impl FnMut(&[u8], &[u8], FieldValidity),
    ) -> Result<(), Malformed> {
        let mut may_resize = true;
        let mut bytes = 0;
        let mut visit = |name: &[u8], value: &[u8], validity| {
            visit(name, value, validity);
            bytes += name.len() + value.len() + ENTRY_OVERHEAD;
            if bytes > FIELDS_BYTES_MAX { Err(Malformed) } else { Ok(()) }
        };
        while let Some(first) = block.first().copied() {
            if first & 0xe0 == 0x20 {
                let size = decode_integer(&mut block, 5)?;
                if !may_resize || size > TABLE_BYTES_MAX {
                    return Err(Malformed);
                }
                self.resize(size);
                continue;
            }
            may_resize = false;
            if first & 0x80 != 0 {
                let (name, value, validity) = self.get(decode_integer(&mut block, 7)?)?;
                visit(name, value, validity)?;
            } else {
                let keep = first & 0x40 != 0;
                let entry = self.decode_literal(&mut block, if keep { 6 } else { 4 })?;
                let (name, value) = self.name_and_value(entry);
                visit(name, value, entry.validity)?;
                if keep {
                    self.push(entry);
                } else {
                    self.bytes.truncate(entry.start);
                }
            }
        }
        Ok(())
    }

    /// Looks up a field by its HPACK index. The static table comes first, followed by the dynamic entries from newest
    /// to oldest.
    fn get(&self, index: usize) -> Result<(&[u8], &[u8], FieldValidity), Malformed> {
        let index = index.checked_sub(1).ok_or(Malformed)?;
        if let Some((name, value)) = STATIC_TABLE.get(index) {
            // The first static entry is `:authority` with an empty value, which h2 rejects.
            let validity =
                if index == 0 { FieldValidity::NeedsRewrite } else { FieldValidity::Accepted };
            return Ok((name.as_bytes(), value.as_bytes(), validity));
        }
        let live = &self.entries[self.state.first..];
        let index = live.len().checked_sub(index - STATIC_TABLE.len() + 1).ok_or(Malformed)?;
        let (name, value) = self.name_and_value(live[index]);
        Ok((name, value, live[index].validity))
    }

    fn name_and_value(&self, entry: Entry) -> (&[u8], &[u8]) {
        (&self.bytes[entry.start..entry.value], &self.bytes[entry.value..entry.end])
    }

    /// Decodes a literal field into `bytes`, after the last entry, without adding it to the table.
    fn decode_literal(&mut self, block: &mut &[u8], prefix: u32) -> Result<Entry, Malformed> {
        let start = self.bytes.len();
        match decode_integer(block, prefix)? {
            0 => decode_string(block, &mut self.bytes)?,
            index => match STATIC_TABLE.get(index - 1) {
                Some((name, _)) => self.bytes.extend_from_slice(name.as_bytes()),
                None => {
                    let name = self.get(index)?.0.to_vec();
                    self.bytes.extend_from_slice(&name);
                }
            },
        }
        let value = self.bytes.len();
        decode_string(block, &mut self.bytes)?;
        let validity = classify_field(&self.bytes[start..value], &self.bytes[value..]);
        Ok(Entry { start, value, end: self.bytes.len(), validity })
    }

    fn push(&mut self, entry: Entry) {
        let size = entry.end - entry.start + ENTRY_OVERHEAD;
        self.evict_to(self.state.size_max.saturating_sub(size));
        if size > self.state.size_max {
            self.bytes.truncate(entry.start);
            return;
        }
        self.state.size += size;
        self.entries.push(entry);
        self.state.entries = self.entries.len();
        self.state.bytes = self.bytes.len();
    }

    fn resize(&mut self, size: usize) {
        self.state.size_max = size;
        self.evict_to(size);
    }

    /// Evicts the oldest entries until the table's size is at most `size`.
    fn evict_to(&mut self, size: usize) {
        while self.state.size > size {
            let oldest = self.entries[self.state.first];
            self.state.size -= oldest.end - oldest.start + ENTRY_OVERHEAD;
            self.state.first += 1;
        }
    }
}

/// Decodes an integer with a prefix of `prefix` bits (RFC 7541, section 5.1).
fn decode_integer(block: &mut &[u8], prefix: u32) -> Result<usize, Malformed> {
    let (first, mut rest) = block.split_first().ok_or(Malformed)?;
    let mask = (1 << prefix) - 1;
    let mut number = usize::from(*first) & mask;
    if number == mask {
        // h2 accepts at most four continuation bytes.
        for shift in [0, 7, 14, 21, 28] {
            let byte;
            (byte, rest) = rest.split_first().filter(|_| shift < 28).ok_or(Malformed)?;
            number += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                break;
            }
        }
    }
    *block = rest;
    Ok(number)
}

fn decode_string(block: &mut &[u8], out: &mut Vec<u8>) -> Result<(), Malformed> {
    let is_huffman = block.first().ok_or(Malformed)? & 0x80 != 0;
    let length = decode_integer(block, 7)?;
    let (text, rest) = block.split_at_checked(length).ok_or(Malformed)?;
    *block = rest;
    if !is_huffman {
        out.extend_from_slice(text);
    } else if !huffman::decode(text, out) {
        return Err(Malformed);
    }
    Ok(())
}

fn classify_field(name: &[u8], value: &[u8]) -> FieldValidity {
    let validity = |needs_rewrite| {
        if needs_rewrite { FieldValidity::NeedsRewrite } else { FieldValidity::Accepted }
    };
    if !value.iter().all(|byte| matches!(byte, b'\t' | b' '..=b'~' | 0x80..)) {
        return FieldValidity::Invalid;
    }
    match name {
        b":authority" => validity(!is_plain_host(value) && Authority::try_from(value).is_err()),
        b":path" => {
            validity(!value.is_empty() && !is_plain_path(value) && path_needs_rewrite(value))
        }
        b":scheme" => validity(Scheme::try_from(value).is_err()),
        b":method" => validity(!value.iter().all(is_token) || matches!(value, [] | [ESCAPE, ..])),
        _ if !name.is_empty() && name.iter().all(is_token_in_lower_case) => FieldValidity::Accepted,
        _ => FieldValidity::Invalid,
    }
}

// Fast paths for common values. Other values are checked by the URI parser, which needs a copy.

fn is_plain_host(value: &[u8]) -> bool {
    let mut parts = value.splitn(2, |byte| *byte == b':');
    let host = parts.next().unwrap_or_default();
    let port = parts.next().unwrap_or_default();
    !host.is_empty() && host.iter().all(is_plain) && port.iter().all(u8::is_ascii_digit)
}

fn is_plain_path(value: &[u8]) -> bool {
    value.starts_with(b"/") && value.iter().all(|byte| is_plain(byte) || *byte == b'/')
}

fn is_plain(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_')
}

fn path_needs_rewrite(value: &[u8]) -> bool {
    // h2's URI parser drops everything after a `#`.
    !matches!(value.first(), Some(b'/' | b'*'))
        || value.contains(&b'#')
        || PathAndQuery::try_from(value).is_err()
}

fn is_token(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte)
}

fn is_token_in_lower_case(byte: &u8) -> bool {
    // h2 also accepts double quotes in names.
    is_token(byte) && !byte.is_ascii_uppercase() || *byte == b'"'
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes `block` the given number of times. Returns how many entries and bytes the table still holds in memory.
    fn table_size_after(blocks: usize, block: &[u8]) -> (usize, usize) {
        let mut table = DynamicTable::default();
        for _ in 0..blocks {
            table.decode_block(block).expect("the header block decodes");
            table.drop_evicted();
        }
        (table.entries.capacity(), table.bytes.capacity())
    }

    #[test]
    fn evicted_table_entries_use_bounded_memory() {
        let empty_fields = [0x40, 0, 0].repeat(1000);
        // A name of 4,000 letters, then the same name a thousand times.
        let mut long_names = vec![0x40, 0x7f, 0xa1, 0x1e];
        long_names.extend([b'x'; 4000]);
        long_names.push(0);
        long_names.extend([0x7e, 0].repeat(1000));
        for block in [empty_fields, long_names] {
            let (entries, bytes) = table_size_after(20, &block);
            assert!(entries <= 2 * EVICTED_ENTRIES_MAX, "{entries} entries");
            assert!(bytes <= 8 * EVICTED_BYTES_MAX, "{bytes} bytes");
        }
    }
}
