//! The only PEM reader of the product. It reads exactly the blocks that Go's `pem.Decode` reads, so that no file gives
//! more access than in etcd.
//!
//! Everything else that may be meant as a block is reported with its line. Plain text between blocks is a comment.
//! Labels mean nothing here: each caller applies etcd's rule for its kind of file.

use std::fmt;

use base64::Engine as _;
use base64::engine::{GeneralPurpose, GeneralPurposeConfig};

pub(crate) const CERTIFICATE: &[u8] = b"CERTIFICATE";
const BEGIN: &[u8] = b"-----BEGIN";
const END: &[u8] = b"-----END ";
const DASHES: &[u8] = b"-----";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";
/// As in Go, the padding is required, and the unused bits before it may have any value.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);
/// Maximum number of skipped parts that are reported for one file. Further parts are skipped silently.
pub(crate) const REPORTS_MAX: usize = 16;

const NO_BEGIN: &str = "the block has no valid BEGIN line";
const NO_END: &str = "the block has no END line";
const BINARY: &str = "binary data, such as DER or UTF-16, is not PEM";

/// The content of a PEM file.
#[derive(Default)]
pub(crate) struct Pem<'a> {
    pub(crate) blocks: Vec<Block<'a>>,
    pub(crate) skipped: Vec<Skipped>,
}

/// A well-formed block. It may hold a key, so it does not implement `Debug`.
pub(crate) struct Block<'a> {
    line: usize,
    pub(crate) label: &'a [u8],
    pub(crate) has_headers: bool,
    pub(crate) content: Vec<u8>,
}

/// A part of a file that is not used. It quotes nothing from the file, which may hold a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Skipped {
    pub(crate) line: usize,
    pub(crate) reason: &'static str,
    /// Whether the part looks like a damaged or half-written certificate, as opposed to one that is commented out.
    pub(crate) is_broken_certificate: bool,
}

/// A block whose END line has not been reached.
#[derive(Default)]
struct OpenBlock<'a> {
    line: usize,
    label: &'a [u8],
    /// Whether the BEGIN marker is where a program would write it.
    starts_line: bool,
    fault: Option<&'static str>,
    has_headers: bool,
    is_in_body: bool,
    base64: Vec<u8>,
}

impl<'a> Pem<'a> {
    pub(crate) fn parse(text: &'a [u8]) -> Self {
        let mut pem = Self::default();
        let mut open: Option<OpenBlock<'a>> = None;
        let mut is_abandoned = false;
        for (number, line) in (1..).zip(text.split_inclusive(|byte| *byte == b'\n')) {
            let line = trim_line_end(line);
            if let Some(trailer) = line.strip_prefix(END) {
                let block = open.take().unwrap_or_else(|| OpenBlock::faulty(number, NO_BEGIN));
                // Go takes such a line for a header, and then reads nothing more.
                is_abandoned |= block.fault.is_none() && !block.is_in_body && line.contains(&b':');
                match block.decode(trailer) {
                    Ok(_) if is_abandoned => pem.skip(&block, "an earlier END line has a colon"),
                    Ok(complete) => pem.blocks.push(complete),
                    Err(reason) => pem.skip(&block, reason),
                }
                // The line has the next marker too if files without a final line break were joined.
                open = OpenBlock::begin(number, line);
                continue;
            }
            match (OpenBlock::begin(number, line), &mut open) {
                (Some(next), _) => pem.skip_unfinished(open.replace(next)),
                (None, Some(block)) => block.add(line),
                (None, None) => open = stray(line).map(|fault| OpenBlock::faulty(number, fault)),
            }
        }
        pem.skip_unfinished(open);
        pem
    }

    /// Keeps the blocks for which `reason_to_skip` has no reason, and reports the others.
    pub(crate) fn select(
        mut self,
        reason_to_skip: impl Fn(&Block<'_>) -> Option<&'static str>,
    ) -> Self {
        self.blocks.retain(|block| {
            let reason = reason_to_skip(block);
            self.skipped.extend(reason.map(|reason| block.skipped(reason)));
            reason.is_none()
        });
        self.skipped.sort_by_key(|part| part.line);
        self
    }

    fn skip(&mut self, block: &OpenBlock<'_>, reason: &'static str) {
        // A truncated label may be that of a certificate.
        let may_be_certificate = CERTIFICATE.starts_with(block.label)
            || last_position(block.label, CERTIFICATE).is_some();
        let is_broken_certificate = block.starts_line && may_be_certificate;
        self.skipped.push(Skipped { line: block.line, reason, is_broken_certificate });
    }

    fn skip_unfinished(&mut self, block: Option<OpenBlock<'_>>) {
        if let Some(block) = block {
            self.skip(&block, block.fault.unwrap_or(NO_END));
        }
    }
}

impl Block<'_> {
    /// Whether Go's TLS takes the block for a private key.
    pub(crate) fn is_private_key(&self) -> bool {
        self.label == b"PRIVATE KEY" || self.label.ends_with(b" PRIVATE KEY")
    }

    pub(crate) fn skipped(&self, reason: &'static str) -> Skipped {
        Skipped { line: self.line, reason, is_broken_certificate: false }
    }
}

impl fmt::Display for Skipped {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "line {}: {}", self.line, self.reason)
    }
}

impl<'a> OpenBlock<'a> {
    fn faulty(line: usize, fault: &'static str) -> Self {
        Self { line, fault: Some(fault), ..Self::default() }
    }

    /// Opens a block if the line has a BEGIN marker anywhere.
    fn begin(number: usize, line: &'a [u8]) -> Option<Self> {
        let (before, marked) = line.split_at(last_position(line, BEGIN)?);
        let rest = marked[BEGIN.len()..].strip_prefix(b" ").unwrap_or_default();
        let label = rest.strip_suffix(DASHES);
        let fault = match before {
            BYTE_ORDER_MARK => Some("a byte order mark precedes the BEGIN marker"),
            _ if line.contains(&b'\r') => Some("lines must end with LF or CRLF"),
            [] => label.is_none().then_some(NO_BEGIN),
            _ => Some("the BEGIN marker is not at the start of its line"),
        };
        let starts_line = line.starts_with(BEGIN) || before == BYTE_ORDER_MARK;
        let label = label.unwrap_or(rest);
        Some(Self { line: number, label, starts_line, fault, ..Self::default() })
    }

    fn add(&mut self, line: &[u8]) {
        self.is_in_body |= !line.contains(&b':');
        if self.is_in_body {
            self.base64.extend(line.iter().filter(|byte| !matches!(byte, b' ' | b'\t' | b'\r')));
        } else {
            self.has_headers = true;
        }
    }

    /// Completes the block. `trailer` is its last line after the word END.
    fn decode(&self, trailer: &[u8]) -> Result<Block<'a>, &'static str> {
        self.fault.map_or(Ok(()), Err)?;
        match trailer.strip_prefix(self.label).and_then(|rest| rest.strip_prefix(DASHES)) {
            None => return Err("the END line does not match the BEGIN line"),
            Some([_, ..]) => return Err("text follows the END marker"),
            Some([]) if self.has_headers && !self.is_in_body => {
                return Err("the block has only headers");
            }
            Some([]) => {}
        }
        let content = BASE64
            .decode(&self.base64)
            .map_err(|_| "the Base64 is invalid, or lacks its padding")?;
        Ok(Block { line: self.line, label: self.label, has_headers: self.has_headers, content })
    }
}

/// Logs the skipped parts of a file.
pub(crate) fn log_skipped(path: impl fmt::Display, skipped: &[Skipped]) {
    for Skipped { line, reason, .. } in skipped.iter().take(REPORTS_MAX) {
        tracing::warn!(%path, line, reason, "ignoring a part of a PEM file");
    }
}

/// Returns why a line outside all blocks is more than a comment.
fn stray(line: &[u8]) -> Option<&'static str> {
    if line.iter().any(|byte| *byte < b'\t') {
        return Some(BINARY);
    }
    if [&b"--BEGIN"[..], b"--END"].iter().any(|marker| last_position(line, marker).is_some()) {
        return Some(NO_BEGIN);
    }
    // The Base64 of every certificate and revocation list begins with these letters.
    let first_line = line.trim_ascii_start().get(..48).filter(|start| start.starts_with(b"MI"))?;
    BASE64.decode(first_line).is_ok().then_some(NO_BEGIN)
}

fn last_position(text: &[u8], marker: &[u8]) -> Option<usize> {
    text.windows(marker.len()).rposition(|window| window[0] == marker[0] && window == marker)
}

fn trim_line_end(line: &[u8]) -> &[u8] {
    let mut line = line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line);
    while let [rest @ .., b' ' | b'\t'] = line {
        line = rest;
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "-----BEGIN A-----\nAAE=\n-----END A-----\n";

    #[test]
    fn blocks_that_go_reads_are_read_without_a_report() {
        for text in [
            GOOD,
            GOOD.trim_end(),
            "x\n-----BEGIN A-----\t\r\nk: v\r\n\r\nAA E=\r\n-----END A----- \r\nx",
            "\u{feff}\n-----BEGIN -----\n A\rA\nF=\n\n-----END -----\nMISSING is a comment\n",
        ] {
            let pem = Pem::parse(text.as_bytes());
            assert!(matches!(&pem.blocks[..], [block] if block.content == [0, 1]), "{text:?}");
            assert_eq!(pem.skipped, [], "{text:?}");
        }
    }

    #[test]
    fn part_that_go_skips_is_reported_with_its_line_and_cause() {
        for (text, cause) in [
            ("-----BEGIN A-----\nAAE\n-----END A-----", "padding"),
            ("-----BEGIN A-----\nAA==AA==\n-----END A-----", "Base64"),
            ("-----BEGIN A-----\n\nk: v\nAAE=\n-----END A-----", "Base64"),
            ("-----BEGIN A-----\nk: v\n-----END A-----", "only headers"),
            ("-----BEGIN A-----\nAAE=\n-----END A-----x", "text follows"),
            ("-----BEGIN A-----\nAAE=\n-----END B-----", "does not match"),
            ("-----BEGIN A-----\rAAE=\r-----END A-----", "LF or CRLF"),
            ("-----BEGIN A-----\nAAE=", "no END"),
            ("-----BEGIN A----\nAAE=\n-----END A-----", "no valid BEGIN"),
            ("-----END A-----", "no valid BEGIN"),
            (&"MIIB".repeat(16), "no valid BEGIN"),
            (" -----BEGIN A-----\n AAE=\n -----END A-----", "start of its line"),
            ("\u{feff}-----BEGIN A-----\nAAE=\n-----END A-----", "byte order mark"),
            ("-\0-\0\n\0B\0", "binary"),
        ] {
            let text = format!("{GOOD}{text}\n{GOOD}");
            let pem = Pem::parse(text.as_bytes());
            assert_eq!(pem.blocks.len(), 2, "{text:?}");
            let [part] = &pem.skipped[..] else { panic!("{text:?}: {:?}", pem.skipped) };
            assert!(part.line == 4 && part.reason.contains(cause), "{text:?}: {part}");
        }
    }

    #[test]
    fn blocks_without_a_line_break_between_them_are_both_skipped() {
        let text = format!("{}{GOOD}", GOOD.trim_end());
        let pem = Pem::parse(text.as_bytes());
        assert!(pem.blocks.is_empty());
        assert_eq!(Vec::from_iter(pem.skipped.iter().map(|part| part.line)), [1, 3]);
    }

    #[test]
    fn nothing_is_read_after_an_end_line_that_go_takes_for_a_header() {
        let text = format!("-----BEGIN A-----\n-----END A----- k: v\n{GOOD}");
        assert!(Pem::parse(text.as_bytes()).blocks.is_empty());
    }
}
