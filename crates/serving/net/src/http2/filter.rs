//! A filter in front of the h2 library. It rewrites requests that etcd accepts but h2 would reject.
//!
//! ```text
//! socket ──> frames ──┬─ unchanged ───────────────────────────────────────────> h2
//!                     ├─ empty DATA frame ──> dropped
//!                     ├─ small DATA frame on an unread stream ──> dropped, see `windows`
//!                     ├─ acknowledgement of the filter's own SETTINGS ──> dropped, see `wide_windows`
//!                     ├─ bandwidth probe ping ──> deferred, see `bdp_ping`
//!                     └─ headers ──> decoded ───┬─ acceptable to h2: unchanged ─> h2
//!                                               └─ otherwise: rewritten ────────> h2
//! ```
//!
//! h2 rejects requests whose `:authority` is not a valid host, and closes a connection at the hundredth empty frame.
//! Neither behaviour is configurable. If a request has an invalid authority, the filter re-encodes its headers in a
//! form that h2 accepts, with the authority as the `host` header. From then on the filter re-encodes all headers on
//! that connection, because h2's HPACK table no longer matches the client's.
//!
//! Invariants: unchanged bytes are not copied, unless they follow changed bytes. Headers are buffered only while
//! incomplete, and for at most [`CONTINUATIONS_MAX`] frames. Malformed frames and everything after them pass through
//! unchanged, because h2 closes the connection when it reads them.

use std::borrow::Cow;

use super::bdp_ping::{self, BdpPing};
use super::frame_header::{FRAME_HEADER_LEN, FrameHeader, HEADERS};
use super::hpack::{DynamicTable, FieldValidity, HEADERS_BYTES_MAX, Malformed};
use super::spelling;
use super::windows::WindowOpener;

/// The connection preface, which a client sends before any frame.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Maximum size of a frame from a client.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// Maximum number of CONTINUATION frames before the final one. h2 closes the connection if there are more.
const CONTINUATIONS_MAX: usize = HEADERS_BYTES_MAX as usize / FRAME_BYTES_MAX * 5 / 4;

/// Maximum size of a partial frame that may be scanned more than once.
const REREAD_BYTES_MAX: usize = 1 << 10;

const DATA: u8 = 0;
const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;
/// Length of the priority fields that precede a header block.
const PRIORITY_BYTES: usize = 5;

/// A header block that h2 rejects with a stream error rather than a connection error, because it has a regular field
/// before `:method`.
const STREAM_ERROR_BLOCK: &[u8] = &[0x90, 0x82];
/// A malformed header block, which makes h2 close the connection.
const MALFORMED_BLOCK: &[u8] = &[0x80];

/// The state of one connection.
#[derive(Debug)]
pub(super) struct Filter {
    opener: WindowOpener,
    table: DynamicTable,
    pub(super) bdp_ping: BdpPing,
    /// Remaining bytes of the frame that is being passed through.
    pass_bytes: usize,
    /// Bytes of incomplete frames, buffered until the rest arrives.
    partial: Vec<u8>,
    /// Number of bytes needed before the frame can be classified.
    needed_bytes: usize,
    /// Whether all headers are rewritten, because h2's HPACK table no longer matches the client's.
    rewrites: bool,
    /// Whether filtering is disabled, because h2 is about to close the connection.
    is_bypassed: bool,
}

impl Default for Filter {
    fn default() -> Self {
        Self {
            opener: WindowOpener::default(),
            table: DynamicTable::default(),
            bdp_ping: BdpPing::default(),
            pass_bytes: PREFACE.len(),
            partial: Vec::new(),
            needed_bytes: 0,
            rewrites: false,
            is_bypassed: false,
        }
    }
}

/// What to do with the first frame in a buffer.
enum FrameAction {
    /// Pass this many bytes through. Some of them may not have arrived yet.
    Pass(usize),
    /// Drop this many bytes. Any replacement has already been written to the output.
    Skip(usize),
    /// Wait until this many bytes have arrived.
    Wait(usize),
}

impl Filter {
    pub(super) fn new(opener: WindowOpener) -> Self {
        Self { opener, ..Self::default() }
    }

    /// Removes and returns the buffered partial frame, if it is short. The caller places it in front of the next bytes
    /// that it reads and feeds both to the filter, which avoids copying the new bytes.
    pub(super) fn take_partial_frame(&mut self, capacity: usize) -> Option<Vec<u8>> {
        let is_short = (1..=REREAD_BYTES_MAX.min(capacity / 2)).contains(&self.partial.len());
        is_short.then(|| std::mem::take(&mut self.partial))
    }

    /// The memory of the incomplete frames. They are copied as they grow, and the allocator releases the copies late.
    pub(super) const fn buffered_bytes(&self) -> usize {
        4 * self.partial.capacity()
    }

    /// Puts the partial frame back, because no more bytes have arrived.
    pub(super) fn restore_partial_frame(&mut self, partial: Vec<u8>) {
        self.partial = partial;
    }

    /// Filters received bytes. Returns the length of the prefix that passes unchanged, and appends to `out` the bytes
    /// that h2 must read after that prefix.
    pub(super) fn feed(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> usize {
        if self.partial.is_empty() {
            return self.filter_frames(bytes, false, out);
        }
        self.partial.extend_from_slice(bytes);
        if self.partial.len() >= self.needed_bytes {
            let partial = std::mem::take(&mut self.partial);
            self.filter_frames(&partial, true, out);
        }
        0
    }

    /// Filters the frames in `bytes`, and returns the length of the unchanged prefix. That prefix is not copied to
    /// `out`, unless `copies` is set.
    fn filter_frames(&mut self, bytes: &[u8], copies: bool, out: &mut Vec<u8>) -> usize {
        let mut at = 0;
        let mut changed = copies.then_some(0);
        while at < bytes.len() {
            let rest = &bytes[at..];
            let count = if self.is_bypassed { rest.len() } else { self.pass_bytes.min(rest.len()) };
            if count > 0 {
                if changed.is_some() {
                    out.extend_from_slice(&rest[..count]);
                }
                self.pass_bytes = self.pass_bytes.saturating_sub(count);
                at += count;
                continue;
            }
            match self.next_action(rest, out) {
                FrameAction::Pass(count) => self.pass_bytes = count,
                FrameAction::Skip(count) => {
                    changed.get_or_insert(at);
                    at += count;
                }
                FrameAction::Wait(count) => {
                    changed.get_or_insert(at);
                    self.needed_bytes = count;
                    self.partial = rest.to_vec();
                    break;
                }
            }
        }
        changed.unwrap_or(at)
    }

    fn next_action(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> FrameAction {
        let Some(head) = FrameHeader::parse(bytes) else {
            return FrameAction::Wait(FRAME_HEADER_LEN);
        };
        let is_ping = head.kind == PING && FRAME_HEADER_LEN + head.length == bdp_ping::FRAME.len();
        if self.bdp_ping.try_release(is_ping) {
            out.extend_from_slice(bdp_ping::FRAME);
            return FrameAction::Skip(0);
        }
        match head.kind {
            HEADERS => self.on_headers(head, bytes, out),
            SETTINGS
                if head.length == 0
                    && head.has_flag(ACK)
                    && self.opener.wide().take_acknowledgement() =>
            {
                FrameAction::Skip(FRAME_HEADER_LEN)
            }
            PING if is_ping && bytes.len() < FRAME_HEADER_LEN + head.length => {
                FrameAction::Wait(FRAME_HEADER_LEN + head.length)
            }
            PING if self.bdp_ping.try_defer(bytes) => {
                FrameAction::Skip(FRAME_HEADER_LEN + head.length)
            }
            DATA if head.length == 0 && !head.has_flag(END_STREAM | PADDED) => {
                FrameAction::Skip(FRAME_HEADER_LEN)
            }
            DATA if !head.has_flag(END_STREAM) => self.on_data(head, bytes),
            // A client must not send these frames here.
            CONTINUATION | PUSH_PROMISE => self.bypass_after(head, bytes, 0, out),
            _ => FrameAction::Pass(FRAME_HEADER_LEN + head.length),
        }
    }

    fn on_data(&self, head: FrameHeader, bytes: &[u8]) -> FrameAction {
        let mut abandoned = self.opener.abandoned();
        let length = FRAME_HEADER_LEN + head.length;
        if !abandoned.should_discard(u32::from_be_bytes(head.stream), head.length) {
            return FrameAction::Pass(length);
        }
        if bytes.len() < length {
            return FrameAction::Wait(length);
        }
        abandoned.record_discarded(head.length);
        FrameAction::Skip(length)
    }

    /// Like [`Self::bypass`], for an invalid frame that starts at offset `at`. If headers are being rewritten, this
    /// first waits until the frame is complete, as h2 would.
    fn bypass_after(
        &mut self,
        head: FrameHeader,
        bytes: &[u8],
        at: usize,
        out: &mut Vec<u8>,
    ) -> FrameAction {
        let header =
            FrameHeader::parse(&bytes[at..]).filter(|header| header.length <= FRAME_BYTES_MAX);
        match header.map(|header| at + FRAME_HEADER_LEN + header.length) {
            Some(end) if self.rewrites && bytes.len() < end => FrameAction::Wait(end),
            _ => self.bypass(head, out),
        }
    }

    /// Stops filtering, because the next bytes will make h2 close the connection.
    fn bypass(&mut self, head: FrameHeader, out: &mut Vec<u8>) -> FrameAction {
        self.is_bypassed = true;
        if self.rewrites {
            // h2 must not decode the block with a table that differs from the client's.
            let head = FrameHeader {
                length: MALFORMED_BLOCK.len(),
                kind: HEADERS,
                flags: END_HEADERS,
                ..head
            };
            head.write(out);
            out.extend_from_slice(MALFORMED_BLOCK);
            return FrameAction::Skip(0);
        }
        FrameAction::Pass(0)
    }

    fn on_headers(&mut self, first: FrameHeader, bytes: &[u8], out: &mut Vec<u8>) -> FrameAction {
        let mut last = first;
        let mut end = 0;
        let mut continuations = 0;
        let mut first_payload = 0..0;
        let mut continuation_payloads = Vec::new();
        loop {
            let is_flood = continuations > CONTINUATIONS_MAX && !last.has_flag(END_HEADERS);
            if last.length > FRAME_BYTES_MAX || is_flood {
                return self.bypass_after(first, bytes, end, out);
            }
            let payload = end + FRAME_HEADER_LEN;
            end = payload + last.length;
            if bytes.len() < end {
                return FrameAction::Wait(end);
            }
            if continuations == 0 {
                first_payload = payload..end;
            } else {
                continuation_payloads.push(payload..end);
            }
            if last.has_flag(END_HEADERS) {
                break;
            }
            last = match FrameHeader::parse(&bytes[end..]) {
                None => return FrameAction::Wait(end + FRAME_HEADER_LEN),
                Some(next) if next.kind == CONTINUATION && next.stream == first.stream => next,
                Some(_) => return self.bypass_after(first, bytes, end, out),
            };
            continuations += 1;
        }
        // Parse only now, because a client may send the frames one at a time.
        let Some(fields) = header_block(first, &bytes[first_payload]) else {
            return self.bypass(first, out);
        };
        let mut block = Cow::Borrowed(fields);
        for payload in continuation_payloads {
            block.to_mut().extend_from_slice(&bytes[payload]);
        }
        let next = match self.table.decode_block(&block) {
            Err(Malformed) => self.bypass(first, out),
            Ok(FieldValidity::Accepted) if !self.rewrites => FrameAction::Pass(end),
            Ok(validity) => {
                self.rewrites = true;
                let fields = match validity {
                    FieldValidity::Invalid => STREAM_ERROR_BLOCK.to_vec(),
                    _ => rewrite(&mut self.table, &block),
                };
                let priority = &bytes[FRAME_HEADER_LEN + usize::from(first.has_flag(PADDED))..];
                write_headers(first, priority, &fields, out);
                FrameAction::Skip(end)
            }
        };
        self.table.drop_evicted();
        next
    }
}

/// Returns the header block of a HEADERS payload, without its padding and priority fields.
fn header_block(head: FrameHeader, mut payload: &[u8]) -> Option<&[u8]> {
    let mut padding = 0;
    if head.has_flag(PADDED) {
        let length;
        (length, payload) = payload.split_first()?;
        padding = usize::from(*length);
    }
    if head.has_flag(PRIORITY) {
        payload = payload.get(PRIORITY_BYTES..)?;
    }
    payload.get(..payload.len().checked_sub(padding)?)
}

/// Re-encodes the most recently decoded header block in a form that h2 accepts, without references to the HPACK table.
fn rewrite(table: &mut DynamicTable, block: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut host = None;
    let mut has_host = false;
    if has_misplaced_pseudo_header(table, block) {
        // Reject the request here, because moving the authority to the `host` header could hide the invalid order.
        return STREAM_ERROR_BLOCK.to_vec();
    }
    table.replay_block(block, |name, value, validity| match (name, validity) {
        // Beyond this size, h2 only counts the header bytes, so further fields can be omitted.
        _ if out.len() > HEADERS_BYTES_MAX as usize => {}
        (b":authority", FieldValidity::NeedsRewrite) => host = Some(value.to_vec()),
        // A non-empty authority replaces the client's `host` header. With an empty authority, that header is kept.
        (b"host", _) if host.as_ref().is_some_and(|host| !host.is_empty()) => {}
        (b":method", FieldValidity::NeedsRewrite) => {
            write(name, spelling::escape_method(value).as_bytes(), &mut out)
        }
        (b":path", FieldValidity::NeedsRewrite) => {
            write(name, spelling::escape_path(value).as_bytes(), &mut out)
        }
        (b":scheme", FieldValidity::NeedsRewrite) => write(name, b"http", &mut out),
        _ => {
            has_host |= name == b"host";
            write(name, value, &mut out);
        }
    });
    if let Some(host) = host.filter(|host| !host.is_empty() || !has_host) {
        write(b"host", &host, &mut out);
    }
    out
}

/// Whether a pseudo-header follows a regular field, or `:authority` is repeated. etcd rejects such a request.
fn has_misplaced_pseudo_header(table: &mut DynamicTable, block: &[u8]) -> bool {
    let mut has_regular = false;
    let mut has_authority = false;
    let mut is_misplaced = false;
    table.replay_block(block, |name, _, _| {
        let is_pseudo = name.starts_with(b":");
        let is_authority = name == b":authority";
        is_misplaced |= (is_pseudo && has_regular) || (is_authority && has_authority);
        has_regular |= !is_pseudo;
        has_authority |= is_authority;
    });
    is_misplaced
}

/// Appends a header field as an HPACK literal, which neither uses nor changes the table.
fn write(name: &[u8], value: &[u8], out: &mut Vec<u8>) {
    out.push(0);
    for text in [name, value] {
        write_length(text.len(), out);
        out.extend_from_slice(text);
    }
}

fn write_length(length: usize, out: &mut Vec<u8>) {
    let Some(mut rest) = length.checked_sub(0x7f) else { return out.push(length as u8) };
    out.push(0x7f);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

/// Appends `fields` as a HEADERS frame and any CONTINUATION frames. `first` is the request's original first frame.
fn write_headers(first: FrameHeader, priority: &[u8], mut fields: &[u8], out: &mut Vec<u8>) {
    let priority = if first.has_flag(PRIORITY) { &priority[..PRIORITY_BYTES] } else { &[] };
    let mut head = FrameHeader { flags: first.flags & (END_STREAM | PRIORITY), ..first };
    let mut before = priority;
    loop {
        let (part, rest) = fields.split_at(fields.len().min(FRAME_BYTES_MAX - before.len()));
        head.length = before.len() + part.len();
        head.flags |= if rest.is_empty() { END_HEADERS } else { 0 };
        head.write(out);
        out.extend_from_slice(before);
        out.extend_from_slice(part);
        if rest.is_empty() {
            return;
        }
        fields = rest;
        before = &[];
        head = FrameHeader { kind: CONTINUATION, flags: 0, ..head };
    }
}
