//! Logs requests that the HTTP/2 library refuses before a service sees them.
//!
//! The library ends streams and connections without reporting it, so this module reads the frames that it sends to the
//! client.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use h2::Reason;

use super::filter::{FrameHeader, HEAD};

/// Seconds between two lines, of all connections together.
const PAUSE: u64 = 1;
const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;
/// Bytes of a frame that are read: a stream, a code and a text.
const WORDS_MAX: usize = 64;

/// When the last line was written, and how many lines were left out since then.
static LAST: AtomicU64 = AtomicU64::new(0);
static LEFT_OUT: AtomicU64 = AtomicU64::new(0);

/// Finds the RST_STREAM and GOAWAY frames among the bytes that are written to one connection.
#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// The written part of the next frame's header, and of a payload that is needed.
    words: Vec<u8>,
    /// Missing bytes of the payload.
    left: usize,
}

impl Refusals {
    /// Reads written bytes, and calls `tell` for each RST_STREAM and GOAWAY: the stream, or 0 for the connection, the
    /// code and the reason.
    pub(super) fn follow(&mut self, mut written: &[u8], mut tell: impl FnMut(u32, Reason, &[u8])) {
        while !written.is_empty() {
            if self.words.is_empty() && self.left > 0 {
                let count = self.left.min(written.len());
                self.left -= count;
                written = &written[count..];
                continue;
            }
            // Most frames are complete and are not refusals.
            if self.words.is_empty()
                && let Some(head) = FrameHeader::of(written)
                && !matches!(head.kind, RST_STREAM | GOAWAY)
            {
                self.left = head.length;
                written = &written[HEAD..];
                continue;
            }
            written = self.collect(written, &mut tell);
        }
    }

    /// Collects a refusal, or a header that comes in parts.
    fn collect<'a>(
        &mut self,
        written: &'a [u8],
        tell: &mut impl FnMut(u32, Reason, &[u8]),
    ) -> &'a [u8] {
        let wanted = match FrameHeader::of(&self.words) {
            None => HEAD,
            Some(head) => HEAD + head.length.min(WORDS_MAX),
        };
        let (part, rest) = written.split_at(written.len().min(wanted - self.words.len()));
        self.words.extend_from_slice(part);
        let Some(head) = FrameHeader::of(&self.words) else { return rest };
        let says = matches!(head.kind, RST_STREAM | GOAWAY);
        if says && self.words.len() < HEAD + head.length.min(WORDS_MAX) {
            return rest;
        }
        if says && let Some((stream, code, why)) = refusal(head, &self.words[HEAD..]) {
            tell(stream, code, why);
        }
        self.left = head.length + HEAD - self.words.len();
        self.words = Vec::new();
        rest
    }
}

/// The stream, the code and the reason in a frame.
fn refusal(head: FrameHeader, payload: &[u8]) -> Option<(u32, Reason, &[u8])> {
    let (code, why) = match head.kind {
        GOAWAY => payload.get(4..)?,
        _ => payload,
    }
    .split_first_chunk()?;
    let code = Reason::from(u32::from_be_bytes(*code));
    Some((u32::from_be_bytes(head.stream), code, why))
}

/// Logs a refusal, unless it is a normal end of a stream, or there was another line just before.
pub(super) fn report(remote: Option<SocketAddr>, stream: u32, code: Reason, why: &[u8]) {
    // Late frames for a closed stream are normal.
    if matches!(
        code,
        Reason::NO_ERROR | Reason::CANCEL | Reason::STREAM_CLOSED | Reason::INTERNAL_ERROR
    ) {
        return;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
    let last = LAST.load(Ordering::Relaxed);
    let is_due = now.abs_diff(last) >= PAUSE
        && LAST.compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed).is_ok();
    if !is_due {
        LEFT_OUT.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
    let why = if why.is_empty() { code.description().as_bytes() } else { why };
    tracing::warn!(
        "remote-addr" = remote,
        "stream-id" = stream,
        error = ?code,
        reason = %String::from_utf8_lossy(why),
        "others-since-the-last-line" = LEFT_OUT.swap(0, Ordering::Relaxed),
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
    fn what_is_refused_is_found_wherever_a_write_ends() {
        let written = [
            frame(0, 1, b"data that says nothing"),
            frame(RST_STREAM, 1, &[0, 0, 0, 8]),
            frame(RST_STREAM, 3, &[0, 0, 0, 1]),
            frame(0, 5, b"more"),
            frame(GOAWAY, 0, b"\0\0\0\x05\0\0\0\x0btoo_many_resets"),
        ]
        .concat();
        for at in 0..written.len() {
            let (mut refusals, mut told) = (Refusals::default(), Vec::new());
            for part in [&written[..at], &written[at..]] {
                refusals.follow(part, |stream, code, why| told.push((stream, code, why.to_vec())));
            }
            let expected = [
                (1, Reason::CANCEL, Vec::new()),
                (3, Reason::PROTOCOL_ERROR, Vec::new()),
                (0, Reason::ENHANCE_YOUR_CALM, b"too_many_resets".to_vec()),
            ];
            assert_eq!(told, expected, "at {at}");
        }
    }
}
