//! Fuzz tests for the stream decoders.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::BytesMut;
use etched_fuzz::{Target, outcome, shape};
use etched_proto::raftpb::{Entry, Message, MessageType};
use prost::Message as _;

use crate::codec::{Decoder, Encoder, StreamType, link_heartbeat};

/// The memory limit. Two bytes of input can produce an entry, so the limit allows for each entry's overhead, plus half
/// as much again for vector growth.
const MEMORY: (u64, u64) = (64 << 10, 256);

fn messages() -> Vec<Message> {
    let entry = |index| Entry { term: Some(2), index: Some(index), ..Entry::default() };
    let append = |index| Message {
        r#type: Some(MessageType::MsgApp as i32),
        from: Some(1),
        to: Some(2),
        term: Some(2),
        log_term: Some(2),
        index: Some(index),
        commit: Some(index),
        entries: vec![entry(index + 1), entry(index + 2)],
        ..Message::default()
    };
    vec![append(5), append(7), link_heartbeat(), append(9), append(5)]
}

fn seed(kind: StreamType) -> Vec<u8> {
    let mut encoder = Encoder::new(kind);
    let mut bytes = BytesMut::new();
    messages().iter().for_each(|message| encoder.encode(message, &mut bytes));
    bytes.to_vec()
}

/// The result of decoding a stream.
#[derive(Debug, Default, PartialEq, Eq)]
struct Decoded {
    messages: usize,
    /// A hash of all messages.
    digest: u64,
    /// Whether an encoder preserves every field of the messages.
    plain: bool,
    /// The messages, re-encoded.
    encoded: BytesMut,
    error: String,
}

/// Decodes a stream that arrives in chunks of `chunk_bytes` bytes, and returns a summary instead of the decoded
/// messages.
fn decode(kind: StreamType, input: &[u8], chunk_bytes: usize) -> Decoded {
    let mut decoder = Decoder::new(kind, 2, 1);
    let mut encoder = Encoder::new(kind);
    let mut decoded = Decoded { plain: true, ..Decoded::default() };
    let mut digest = DefaultHasher::new();
    'pieces: for bytes in input.chunks(chunk_bytes) {
        decoder.extend(bytes);
        loop {
            match decoder.decode() {
                Ok(Some(message)) => {
                    decoded.messages += 1;
                    message.encode_to_vec().hash(&mut digest);
                    decoded.plain &= kind == StreamType::Message || is_plain(&message);
                    encoder.encode(&message, &mut decoded.encoded);
                }
                Ok(None) => break,
                Err(error) => {
                    decoded.error = error.to_string();
                    break 'pieces;
                }
            }
        }
    }
    decoded.digest = digest.finish();
    decoded
}

/// Whether the append encoder preserves every field of `message`. That encoder is designed for appends only.
fn is_plain(message: &Message) -> bool {
    let fields = (message.term, message.log_term, message.index, message.commit);
    let plain = Message {
        r#type: Some(MessageType::MsgApp as i32),
        from: Some(1),
        to: Some(2),
        term: Some(fields.0.unwrap_or_default()),
        log_term: Some(fields.1.unwrap_or_default()),
        index: Some(fields.2.unwrap_or_default()),
        commit: Some(fields.3.unwrap_or_default()),
        entries: message.entries.clone(),
        ..Message::default()
    };
    *message == plain || *message == link_heartbeat()
}

fn fuzz(kind: StreamType, name: &'static str) {
    let target = Target::new(env!("CARGO_MANIFEST_DIR"), name).seeds([seed(kind)]);
    target
        .dictionary(&[1_u64.to_be_bytes(), u64::MAX.to_be_bytes()])
        .memory(MEMORY.0, MEMORY.1)
        .run(|input| {
            let whole = decode(kind, input, input.len().max(1));
            assert_eq!(whole, decode(kind, input, 3), "it depends on the pieces");
            if whole.plain {
                let round_trip = decode(kind, &whole.encoded, 1 << 20);
                assert_eq!((round_trip.digest, round_trip.error.as_str()), (whole.digest, ""));
            }
            match whole.error.as_str() {
                "" => shape(&[whole.messages, usize::from(whole.plain)]),
                error => outcome(error),
            }
        });
}

#[test]
fn fuzzed_msgapp_streams_decode_to_what_encodes_to_the_same() {
    fuzz(StreamType::MsgApp, "msgapp");
}

#[test]
fn fuzzed_message_streams_decode_to_what_encodes_to_the_same() {
    fuzz(StreamType::Message, "message");
}
