//! Logs requests that h2 rejects before a service sees them.
//!
//! h2 resets streams and closes connections without notifying the application, so this module inspects the frames that
//! h2 sends to the client.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use h2::Reason;

use super::frame_header::{FRAME_HEADER_LEN, FrameHeader};

/// Minimum number of seconds between log lines, across all connections.
const LOG_INTERVAL_SECS: u64 = 1;
const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;
/// Maximum number of payload bytes inspected: a stream id, an error code and debug data.
const PAYLOAD_BYTES_MAX: usize = 64;

/// When the last line was logged, and how many lines have been suppressed since.
static LAST_LOGGED_AT: AtomicU64 = AtomicU64::new(0);
static SUPPRESSED_LINES: AtomicU64 = AtomicU64::new(0);

/// Finds the RST_STREAM and GOAWAY frames among the bytes that are written to one connection.
#[derive(Debug, Default)]
pub(super) struct ErrorFrameScanner {
    /// The bytes collected so far: either a frame header that is split across writes, or the header and payload of an
    /// error frame.
    buf: Vec<u8>,
    /// Remaining bytes of the current payload.
    remaining: usize,
}

impl ErrorFrameScanner {
    /// Scans outgoing bytes, and calls `on_error` for each RST_STREAM and GOAWAY frame. The arguments are the stream id
    /// (0 for the connection), the error code and the debug data.
    pub(super) fn scan(
        &mut self,
        mut written: &[u8],
        mut on_error: impl FnMut(u32, Reason, &[u8]),
    ) {
        while !written.is_empty() {
            if self.buf.is_empty() && self.remaining > 0 {
                let count = self.remaining.min(written.len());
                self.remaining -= count;
                written = &written[count..];
                continue;
            }
            // Fast path: the frame header is complete, and the frame is not an error frame.
            if self.buf.is_empty()
                && let Some(head) = FrameHeader::parse(written)
                && !matches!(head.kind, RST_STREAM | GOAWAY)
            {
                self.remaining = head.length;
                written = &written[FRAME_HEADER_LEN..];
                continue;
            }
            written = self.buffer_frame(written, &mut on_error);
        }
    }

    /// Buffers an error frame, or a frame header that is split across writes.
    fn buffer_frame<'a>(
        &mut self,
        written: &'a [u8],
        on_error: &mut impl FnMut(u32, Reason, &[u8]),
    ) -> &'a [u8] {
        let needed = match FrameHeader::parse(&self.buf) {
            None => FRAME_HEADER_LEN,
            Some(head) => FRAME_HEADER_LEN + head.length.min(PAYLOAD_BYTES_MAX),
        };
        let (part, rest) = written.split_at(written.len().min(needed - self.buf.len()));
        self.buf.extend_from_slice(part);
        let Some(head) = FrameHeader::parse(&self.buf) else { return rest };
        let is_error_frame = matches!(head.kind, RST_STREAM | GOAWAY);
        if is_error_frame && self.buf.len() < FRAME_HEADER_LEN + head.length.min(PAYLOAD_BYTES_MAX)
        {
            return rest;
        }
        if is_error_frame
            && let Some((stream, code, debug_data)) =
                parse_error_frame(head, &self.buf[FRAME_HEADER_LEN..])
        {
            on_error(stream, code, debug_data);
        }
        self.remaining = head.length + FRAME_HEADER_LEN - self.buf.len();
        self.buf = Vec::new();
        rest
    }
}

/// Returns the stream id, error code and debug data of an RST_STREAM or GOAWAY frame.
fn parse_error_frame(head: FrameHeader, payload: &[u8]) -> Option<(u32, Reason, &[u8])> {
    let (code, debug_data) = match head.kind {
        GOAWAY => payload.get(4..)?,
        _ => payload,
    }
    .split_first_chunk()?;
    let code = Reason::from(u32::from_be_bytes(*code));
    Some((u32::from_be_bytes(head.stream), code, debug_data))
}

/// Logs a rejection, unless it is a normal end of a stream or the log rate limit applies.
pub(super) fn report(remote: Option<SocketAddr>, stream: u32, code: Reason, debug_data: &[u8]) {
    // Late frames for a closed stream are normal.
    if matches!(
        code,
        Reason::NO_ERROR | Reason::CANCEL | Reason::STREAM_CLOSED | Reason::INTERNAL_ERROR
    ) {
        return;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
    let last = LAST_LOGGED_AT.load(Ordering::Relaxed);
    let is_due = now.abs_diff(last) >= LOG_INTERVAL_SECS
        && LAST_LOGGED_AT.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok();
    if !is_due {
        SUPPRESSED_LINES.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
    let debug_data = if debug_data.is_empty() { code.description().as_bytes() } else { debug_data };
    tracing::warn!(
        "remote-addr" = remote,
        "stream-id" = stream,
        error = ?code,
        reason = %String::from_utf8_lossy(debug_data),
        "others-since-the-last-line" = SUPPRESSED_LINES.swap(0, Ordering::Relaxed),
        "refused {} of a client",
        if stream == 0 { "the HTTP/2 connection" } else { "an HTTP/2 request" }
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, 0, 0, 0, 0, stream], payload].concat()
    }

    #[test]
    fn error_frames_are_detected_across_write_boundaries() {
        let written = [
            frame(0, 1, b"data that says nothing"),
            frame(RST_STREAM, 1, &[0, 0, 0, 8]),
            frame(RST_STREAM, 3, &[0, 0, 0, 1]),
            frame(0, 5, b"more"),
            frame(GOAWAY, 0, b"\0\0\0\x05\0\0\0\x0btoo_many_resets"),
        ]
        .concat();
        for at in 0..written.len() {
            let mut refusals = ErrorFrameScanner::default();
            let mut reported = Vec::new();
            for part in [&written[..at], &written[at..]] {
                refusals.scan(part, |stream, code, debug_data| {
                    reported.push((stream, code, debug_data.to_vec()))
                });
            }
            let expected = [
                (1, Reason::CANCEL, Vec::new()),
                (3, Reason::PROTOCOL_ERROR, Vec::new()),
                (0, Reason::ENHANCE_YOUR_CALM, b"too_many_resets".to_vec()),
            ];
            assert_eq!(reported, expected, "at {at}");
        }
    }
}
