//! Tests of the filter together with h2, which must treat filtered requests as etcd's HTTP/2 library would.

use std::cell::Cell;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use etched_fuzz::{Target, shape};
use http::Request;
use tokio::io::{AsyncRead, ReadBuf, join, sink};
use tokio::time::Instant;

use super::filter::{Filter, PREFACE};
use super::frame_header::{FRAME_HEADER_LEN, FrameHeader};
use super::keepalive::LastReceived;
use super::socket::FilteredSocket;
use super::windows::{WindowOpener, Windows};
use super::{HEADERS_BYTES_MAX, spelling};

/// Flags of frames.
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

pub(super) fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

/// Encodes a literal header field. `representation` selects whether the field is added to the HPACK table.
fn field(representation: u8, name: &str, value: &str) -> Vec<u8> {
    let text = |text: &str| [&[text.len() as u8], text.as_bytes()].concat();
    [vec![representation], text(name), text(value)].concat()
}

const INDEXED: u8 = 0x40;
const NOT_INDEXED: u8 = 0;

/// The headers of a call. The authority is added to the table.
pub(super) fn call(authority: &str) -> Vec<u8> {
    // `:method POST` and `:scheme http` are in the static table.
    [
        vec![0x83, 0x86],
        field(INDEXED, ":path", "/a/b"),
        field(INDEXED, ":authority", authority),
        field(NOT_INDEXED, "x", "1"),
    ]
    .concat()
}

/// The same headers, encoded as references to the HPACK table.
const INDEXED_CALL: &[u8] = &[0x83, 0x86, 0xbf, 0xbe];

/// A connection whose client has sent all its bytes and keeps the connection open.
struct Sent<'a> {
    bytes: &'a [u8],
    /// Maximum number of bytes returned per read.
    size: usize,
}

impl AsyncRead for Sent<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.bytes.is_empty() {
            // Never report EOF, because h2 would then drop the requests that it has not accepted yet.
            return Poll::Pending;
        }
        let count = self.bytes.len().min(buffer.remaining()).min(self.size);
        let (part, rest) = self.bytes.split_at(count);
        buffer.put_slice(part);
        self.bytes = rest;
        Poll::Ready(Ok(()))
    }
}

/// Runs `bytes` through the filter, and returns its output. The input arrives in chunks of `size` bytes, and the output
/// is read `capacity` bytes at a time.
fn pass_into(capacity: usize, bytes: &[u8], size: usize) -> Vec<u8> {
    let bytes = [PREFACE, bytes].concat();
    let last_received = LastReceived::new(Cell::new(Instant::now()));
    let windows = Windows::new(0, WindowOpener::default());
    let mut socket = pin!(FilteredSocket::new(
        join(Sent { bytes: &bytes, size }, sink()),
        None,
        last_received,
        windows
    ));
    let cx = &mut Context::from_waker(Waker::noop());
    let mut output = Vec::new();
    let mut part = vec![0; capacity];
    loop {
        let mut part = ReadBuf::new(&mut part);
        match socket.as_mut().poll_read(cx, &mut part) {
            Poll::Pending => return output,
            Poll::Ready(read) => read.expect("the read succeeds"),
        }
        assert!(!part.filled().is_empty(), "an empty read would signal EOF");
        output.extend_from_slice(part.filled());
    }
}

fn pass(bytes: &[u8], size: usize) -> Vec<u8> {
    pass_into(8 << 10, bytes, size)
}

/// Returns the requests that h2 accepts, with their stream ids.
fn accepted(bytes: &[u8]) -> Vec<(u32, Request<()>)> {
    let cx = &mut Context::from_waker(Waker::noop());
    let mut builder = h2::server::Builder::new();
    builder.max_header_list_size(HEADERS_BYTES_MAX);
    let socket = join(Sent { bytes, size: usize::MAX }, sink());
    let mut handshake = pin!(builder.handshake::<_, Bytes>(socket));
    let Poll::Ready(Ok(mut connection)) = handshake.as_mut().poll(cx) else { return Vec::new() };
    let mut requests = Vec::new();
    let mut open = Vec::new();
    while let Poll::Ready(Some(Ok((request, respond)))) = connection.poll_accept(cx) {
        let (head, body) = request.into_parts();
        requests.push((u32::from(respond.stream_id()), Request::from_parts(head, ())));
        open.push((body, respond));
    }
    requests
}

fn hosts(bytes: &[u8]) -> Vec<String> {
    let host = |(_, request): (u32, Request<()>)| {
        let authority = request.uri().authority().map(|host| host.as_str().to_owned());
        let field = request
            .headers()
            .get("host")
            .map(|host| host.to_str().expect("the host header is ASCII").to_owned());
        authority.or(field).unwrap_or_default()
    };
    accepted(bytes).into_iter().map(host).collect()
}

#[test]
fn invalid_authority_is_moved_to_host_even_when_hpack_indexed() {
    for unusual in ["#initially=[http://a:1]", "a:1,b:2", "%2Ftmp%2Fsocket", ""] {
        let bytes = [
            frame(1, 5, 1, &call(unusual)),
            frame(1, 5, 3, INDEXED_CALL),
            frame(1, 5, 5, &call("a:1")),
        ]
        .concat();
        assert_eq!(hosts(&[PREFACE, &bytes].concat()), ["a:1"], "h2 without the filter");
        for size in 1..bytes.len() + 1 {
            assert_eq!(
                hosts(&pass(&bytes, size)),
                [unusual, unusual, "a:1"],
                "parts of {size} bytes"
            );
        }
    }
}

#[test]
fn misordered_headers_with_an_invalid_authority_fail_only_their_stream() {
    let unusual = &b"\x01\x03a,b"[..];
    let path = &b"\x84"[..];
    let host = &b"\0\x04host\x01x"[..];
    for fields in [[path, host, unusual], [path, b"\x01\x03a:1", unusual], [unusual, host, path]] {
        // POST and http come first.
        let block = [&b"\x83\x86"[..], &fields.concat()].concat();
        let bytes = [frame(1, 5, 1, &block), frame(1, 5, 3, &call("a:1"))].concat();
        assert_eq!(hosts(&pass(&bytes, usize::MAX)), ["a:1"]);
    }
}

#[test]
fn continuation_frame_limit_matches_h2() {
    for (empty, expected) in [(80, &["a,b"][..]), (81, &[])] {
        let frames = [frame(1, 1, 1, &call("a,b")), frame(9, 0, 1, b"").repeat(empty)];
        let bytes = [frames.concat(), frame(9, 4, 1, b"")].concat();
        assert_eq!(hosts(&pass(&bytes, usize::MAX)), expected);
    }
}

#[test]
fn invalid_authority_is_found_in_padded_and_continued_frames() {
    let block = call("a,b");
    for at in 0..block.len() {
        let (first, rest) = block.split_at(at);
        let (middle, last) = rest.split_at(rest.len() / 2);
        let padded = [&[3, 0, 0, 0, 0, 7][..], first, &[0; 3]].concat();
        let bytes = [
            frame(1, END_STREAM | PADDED | PRIORITY, 1, &padded),
            frame(9, 0, 1, middle),
            frame(9, END_HEADERS, 1, last),
            frame(1, END_STREAM | END_HEADERS, 3, INDEXED_CALL),
        ];
        assert_eq!(hosts(&pass(&bytes.concat(), 10)), ["a,b", "a,b"], "cut at {at}");
    }
}

#[test]
fn nonempty_invalid_authority_overrides_the_host_header() {
    let block = [call("a,b"), field(NOT_INDEXED, "host", "other")].concat();
    assert_eq!(hosts(&pass(&frame(1, 5, 1, &block), 100)), ["a,b"]);
    let block = [call(""), field(NOT_INDEXED, "host", "other")].concat();
    assert_eq!(
        hosts(&pass(&frame(1, 5, 1, &block), 100)),
        ["other"],
        "the request has no authority"
    );
}

#[test]
fn valid_frames_pass_through_unchanged() {
    let data = frame(0, END_STREAM, 1, b"0123");
    let bytes = [PREFACE, &frame(4, 0, 0, b""), &frame(1, 4, 1, &call("a:1")), &data].concat();
    let mut out = Vec::new();
    assert_eq!(Filter::default().feed(&bytes, &mut out), bytes.len());
    assert!(out.is_empty());
}

#[test]
fn empty_data_frames_are_dropped_unless_they_end_the_stream() {
    let empty = frame(0, 0, 1, b"");
    let last = frame(0, END_STREAM, 1, b"");
    let bytes = [&empty[..], &frame(0, 0, 1, b"ab"), &empty, &empty, &last].concat();
    let expected = [PREFACE, &frame(0, 0, 1, b"ab"), &last].concat();
    for size in 1..bytes.len() {
        assert_eq!(pass(&bytes, size), expected, "parts of {size} bytes");
    }
}

#[test]
fn oversized_header_block_is_not_buffered() {
    let part = frame(9, 0, 1, &[0x83; 10]);
    let mut bytes = frame(1, 0, 1, &call("a,b"));
    (0..10_000).for_each(|_| bytes.extend_from_slice(&part));
    assert!(pass(&bytes, 1000).len() > bytes.len() - 20_000);
}

/// Whether the request as received without the filter (`direct`) equals the request as received through the filter
/// (`filtered`), apart from a path that had to be escaped for h2.
fn is_same(direct: &Request<()>, filtered: &Request<()>) -> bool {
    let path = filtered.uri().path_and_query().map_or("", |path| path.as_str());
    (spelling::unescape_path(path) != path || direct.uri() == filtered.uri())
        && direct.method() == filtered.method()
        && direct.headers() == filtered.headers()
}

/// Whether the client sends more headers, or data after END_STREAM, on a stream that h2 rejects without the filter.
/// `direct` lists the requests that h2 accepts without the filter. h2 ignores such frames if it has rejected the
/// request, but closes the connection if the filter has repaired the request.
fn continues_refused(mut bytes: &[u8], direct: &[(u32, Request<()>)]) -> bool {
    let mut refused = Vec::new();
    let mut ended = Vec::new();
    while let Some(head) = FrameHeader::parse(bytes) {
        let stream = u32::from_be_bytes(head.stream) & (u32::MAX >> 1);
        match head.kind {
            0 if ended.contains(&stream) => return true,
            1 if refused.contains(&stream) => return true,
            1 if direct.iter().all(|(other, _)| *other != stream) => refused.push(stream),
            _ => {}
        }
        if head.kind <= 1 && bytes[4] & END_STREAM != 0 && refused.contains(&stream) {
            ended.push(stream);
        }
        bytes = bytes.get(FRAME_HEADER_LEN + head.length..).unwrap_or_default();
    }
    false
}

/// The filter's output must not depend on how the input is split. Every request that h2 accepts without the filter must
/// also be accepted with it.
#[test]
fn fuzzed_frames_pass_as_the_library_takes_them() {
    let seeds = [
        [frame(1, 5, 1, &call("a,b")), frame(1, 5, 3, INDEXED_CALL)].concat(),
        [frame(1, 4, 1, &call("a:1")), frame(0, 0, 1, b""), frame(0, 1, 1, b"abc"), frame(1, 5, 3, INDEXED_CALL)].concat(),
        [frame(1, 0x2c, 1, &[&[1, 0, 0, 0, 0, 7], &call("a:1")[..], &[0]].concat()), frame(1, 5, 3, INDEXED_CALL)].concat(),
        [frame(1, 1, 1, &call("a:1")[..9]), frame(9, 4, 1, &call("a:1")[9..]), frame(1, 5, 3, INDEXED_CALL)].concat(),
        [frame(1, 5, 1, &[&[0x20, 0x3f, 0xe1, 0x1f], &call("a:1")[..]].concat()), frame(3, 0, 1, &[0, 0, 0, 8])].concat(),
        // `www.example.com` and `custom-key` in the Huffman code.
        frame(
            1,
            5,
            1,
            b"\x82\x86\x84\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff\x40\x88\x25\xa8\x49\xe9\x5b\xa9\x7d\x7f\x01a",
        ),
    ];
    let target = Target::new(env!("CARGO_MANIFEST_DIR"), "frames").seeds(seeds);
    target.memory(16 << 20, 4096).run(|input| {
        let filtered = pass(input, usize::MAX);
        for (capacity, size) in [(8192, 1), (8192, 7), (8192, 100), (1, 9), (30, 30)] {
            let parts = pass_into(capacity, input, size);
            assert_eq!(parts, filtered, "in parts of {size} bytes into {capacity}");
        }
        let direct = accepted(&[PREFACE, input].concat());
        let filtered = accepted(&filtered);
        let may_have_ended = filtered.is_empty() && continues_refused(input, &direct);
        for (stream, request) in direct.iter().filter(|_| !may_have_ended) {
            let matching = filtered.iter().find(|(other, _)| other == stream);
            assert!(
                matching.is_some_and(|(_, matching)| is_same(request, matching)),
                "{request:?}, {matching:?}"
            );
        }
        shape(&[
            direct.len() + 1,
            filtered.len() + 1,
            filtered.iter().map(|(_, r)| r.headers().len()).sum(),
        ])
    });
}
