//! Splits PEM text into blocks, and tells which of them etcd would read.
//!
//! The rustls parser skips unknown labels and rejects headers, so it only decodes the Base64 here. It also tolerates
//! flaws that make Go skip a block. Such blocks are marked, and each caller decides whether to use them.

use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;

pub(crate) const CERTIFICATE: &[u8] = b"CERTIFICATE";
const BEGIN: &[u8] = b"-----BEGIN";
const END: &[u8] = b"-----END";
const DASHES: &[u8] = b"-----";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The text from one BEGIN line to the next. It may hold a key, so it does not implement `Debug`.
#[derive(Default)]
pub(crate) struct Block<'a> {
    /// If the BEGIN line is malformed, this is the rest of that line.
    pub(crate) label: &'a [u8],
    /// None if the block is truncated, or its Base64 is invalid.
    pub(crate) content: Option<Vec<u8>>,
    pub(crate) has_headers: bool,
    /// Whether Go reads this block. Go needs Base64 padding, a line feed in each line end, and no text after the END
    /// marker.
    pub(crate) is_strict: bool,
}

impl<'a> Block<'a> {
    fn parse(text: &'a [u8], follows_line_feed: bool) -> Self {
        let lines = text.split_inclusive(|byte| *byte == b'\n').map(trim_line_end);
        let mut block = Self::from_lines(lines);
        block.is_strict &= follows_line_feed;
        if block.content.is_some() {
            return block;
        }
        let lines = text.split(|byte| matches!(byte, b'\n' | b'\r')).map(trim_line_end);
        Self { is_strict: false, ..Self::from_lines(lines) }
    }

    fn from_lines(mut lines: impl Iterator<Item = &'a [u8]>) -> Self {
        let first = lines.next().and_then(|line| line.strip_prefix(b"-----BEGIN "));
        let first = first.unwrap_or_default();
        let Some(label) = first.strip_suffix(DASHES) else {
            return Self { label: first, ..Self::default() };
        };
        let end = [END, b" ", label, DASHES].concat();
        let mut block = Self { label, ..Self::default() };
        let mut base64 = Vec::new();
        let mut is_in_body = false;
        for line in lines {
            if let Some(after_end) = line.strip_prefix(&end[..]) {
                block.content = decode_base64(&base64);
                block.is_strict = block.content.is_some()
                    && after_end.is_empty()
                    && base64.len().is_multiple_of(4)
                    && base64.iter().all(u8::is_ascii_graphic);
                break;
            }
            if line.starts_with(END) {
                break;
            }
            is_in_body |= !line.contains(&b':');
            if is_in_body {
                base64.extend(line.iter().filter(|byte| !matches!(byte, b' ' | b'\t' | b'\r')));
            } else {
                block.has_headers = true;
            }
        }
        block
    }

    /// Whether the label names a certificate, or is truncated too early to tell.
    pub(crate) fn may_be_certificate(&self) -> bool {
        CERTIFICATE.starts_with(self.label) || positions(self.label, CERTIFICATE).next().is_some()
    }
}

/// Returns the blocks that begin at the start of a line, including malformed ones. As in Go, a byte order mark makes a
/// block on the first line unreadable.
pub(crate) fn blocks(text: &[u8]) -> Vec<Block<'_>> {
    let byte_before = |at: usize| text[..at].last().copied().unwrap_or(b'\n');
    let starts = positions(text, BEGIN).filter(|at| matches!(byte_before(*at), b'\n' | b'\r'));
    let is_hidden = text.strip_prefix(BYTE_ORDER_MARK).is_some_and(|rest| rest.starts_with(BEGIN));
    let blocks = split_at(text, starts, |at| byte_before(at) == b'\n');
    is_hidden.then(Block::default).into_iter().chain(blocks).collect()
}

/// Like [`blocks`], but a block may begin anywhere in a line.
pub(crate) fn blocks_anywhere(text: &[u8]) -> Vec<Block<'_>> {
    split_at(text, positions(text, BEGIN), |_| false)
}

/// Counts everything that may be meant as an object: blocks, even indented or partial ones, and binary data such as
/// appended DER or UTF-16. Plain text between blocks is a comment.
pub(crate) fn count_parts(text: &[u8]) -> usize {
    let has_binary_data = text.iter().any(|byte| *byte < b'\t');
    positions(text, BEGIN).count().max(positions(text, END).count()) + usize::from(has_binary_data)
}

/// Removes the byte order mark, indentation, and whitespace within the Base64 content.
pub(crate) fn strip_whitespace(text: &[u8]) -> Vec<u8> {
    let text = text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text);
    let line = |line: &[u8]| match line.trim_ascii_start() {
        boundary if boundary.starts_with(DASHES) => boundary.to_vec(),
        rest => rest.iter().copied().filter(|byte| !matches!(byte, b' ' | b'\t')).collect(),
    };
    text.split_inclusive(|byte| *byte == b'\n').flat_map(line).collect()
}

fn split_at(
    text: &[u8],
    starts: impl Iterator<Item = usize>,
    follows_line_feed: impl Fn(usize) -> bool,
) -> Vec<Block<'_>> {
    let boundaries: Vec<usize> = starts.chain([text.len()]).collect();
    let parse = |pair: &[usize]| Block::parse(&text[pair[0]..pair[1]], follows_line_feed(pair[0]));
    boundaries.windows(2).map(parse).collect()
}

/// Returns the offsets at which `marker` occurs.
fn positions(text: &[u8], marker: &[u8]) -> impl Iterator<Item = usize> {
    (0..text.len()).filter(move |at| text[*at] == marker[0] && text[*at..].starts_with(marker))
}

fn trim_line_end(line: &[u8]) -> &[u8] {
    let mut line = line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line);
    while let [rest @ .., b' ' | b'\t'] = line {
        line = rest;
    }
    line
}

/// Decodes the text as a private key, because rustls then works in constant time. The error could quote a key.
fn decode_base64(base64: &[u8]) -> Option<Vec<u8>> {
    let text = [BEGIN, b" PRIVATE KEY-----\n", base64, b"\n", END, b" PRIVATE KEY-----\n"].concat();
    Some(PrivatePkcs8KeyDer::from_pem_slice(&text).ok()?.secret_pkcs8_der().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_is_marked_strict_only_if_go_accepts_it() {
        for (text, is_readable, is_strict) in [
            ("-----BEGIN A-----\nAAE=\n-----END A-----", true, true),
            ("x\n-----BEGIN A-----\t\r\nk: v\r\n\r\nAA E=\r\n-----END A----- \r\nx", true, true),
            ("-----BEGIN A-----\nAAE\n-----END A-----\n", true, false),
            ("-----BEGIN A-----\nAAE=\n-----END A-----x\n", true, false),
            ("-----BEGIN A-----\r\nAAE=\r\n-----END A-----\r", true, false),
            ("-----BEGIN A-----\rAAE=\r-----END A-----\r", true, false),
            ("-----BEGIN A-----\nAAE=\n-----END B-----\n", false, false),
            ("-----BEGIN A-----\n\nk: v\nAAE=\n-----END A-----\n", false, false),
            ("-----BEGIN A-----\nAAE=\n", false, false),
            ("\u{feff}-----BEGIN A-----\nAAE=\n-----END A-----\n", false, false),
        ] {
            let [block] = &blocks(text.as_bytes())[..] else { panic!("not one block: {text:?}") };
            assert_eq!(block.content, is_readable.then(|| vec![0, 1]), "{text:?}");
            assert_eq!(block.is_strict, is_strict, "{text:?}");
        }
    }
}
