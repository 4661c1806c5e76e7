//! The two formats of messages on a stream. Each connection has its own encoder and decoder.
//!
//! ```text
//! message   [length u64] [Message]                                  a link heartbeat is a Message as well
//! msgapp    0                                                       link heartbeat
//!           1 [count u64] ([length u64] [Entry])* [commit u64]      MsgApp that continues the previous MsgApp
//!           2 [length u64] [Message]                                any other message
//! ```
//! Numbers are big-endian. The decoder is incremental: it returns each message as soon as it is complete. It allocates
//! only for bytes that have arrived, never for an announced length, and rejects lengths above [`MESSAGE_BYTES_MAX`].
//! Decoded entries share the input buffer.

mod msgapp;
#[cfg(test)]
mod tests;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use etched_proto::raftpb::{Message, MessageType};
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};

pub(crate) use msgapp::{MsgAppDecoder, MsgAppEncoder};

/// Maximum size of one message, as in etcd. A larger message terminates the stream.
pub const MESSAGE_BYTES_MAX: u64 = 512 << 20;
/// Maximum number of entries in one message. The limit is needed because each entry has a memory overhead. Leaders put
/// up to one megabyte of entries into a message, which amounts to at most a fifth of this number.
pub const ENTRIES_MAX: u64 = 1 << 20;

/// Field numbers of `raftpb.Message`.
const ENTRIES: u32 = 7;
const RESPONSES: u32 = 14;
/// Size of a length prefix.
const LENGTH_BYTES: usize = 8;

/// An error after which the stream cannot be decoded any further.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// A message exceeds the stream's size limit.
    #[error("rafthttp: error limit exceeded")]
    TooLarge,
    /// More entries than [`ENTRIES_MAX`].
    #[error("more than {ENTRIES_MAX} entries in one message")]
    TooManyEntries,
    /// A message contains nested messages. Raft uses these only between a node and its local storage, never between
    /// members.
    #[error("a message that no member sends to another")]
    Local,
    /// An append whose entry indexes would overflow.
    #[error("an append beyond the last index there is")]
    Index,
    /// A msgapp frame starts with an unknown type byte.
    #[error("failed to parse type {0} in msgappv2 stream")]
    Type(u8),
    /// The message is not valid protobuf.
    #[error("{0}")]
    Message(#[from] prost::DecodeError),
}

/// One of the two streams to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamType {
    /// The stream for `MsgApp` messages.
    MsgApp,
    /// All other messages, and appends while the `MsgApp` stream is down.
    Message,
}

impl StreamType {
    /// Returns the second-to-last segment of the stream's URL path.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Self::MsgApp => "msgapp",
            Self::Message => "message",
        }
    }

    /// The name of the stream in log lines.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::MsgApp => "stream MsgApp v2",
            Self::Message => "stream Message",
        }
    }
}

/// The keepalive message of a stream: a heartbeat whose sender and receiver are 0.
pub(crate) fn link_heartbeat() -> Message {
    Message { r#type: Some(MessageType::MsgHeartbeat as i32), ..Message::default() }
}

/// Whether `message` is a link heartbeat.
pub(crate) fn is_link_heartbeat(message: &Message) -> bool {
    message.r#type == Some(MessageType::MsgHeartbeat as i32)
        && message.from.unwrap_or_default() == 0
        && message.to.unwrap_or_default() == 0
}

/// Encodes the messages sent on one connection.
#[derive(Debug)]
pub(crate) enum Encoder {
    MsgApp(MsgAppEncoder),
    Message,
}

impl Encoder {
    pub(crate) fn new(kind: StreamType) -> Self {
        match kind {
            StreamType::MsgApp => Self::MsgApp(MsgAppEncoder::default()),
            StreamType::Message => Self::Message,
        }
    }

    pub(crate) fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        match self {
            Self::MsgApp(encoder) => encoder.encode(message, out),
            Self::Message => put_message(message, out),
        }
    }
}

/// Decodes the messages received on one connection.
#[derive(Debug)]
pub(crate) enum Decoder {
    MsgApp(MsgAppDecoder),
    Message(MessageDecoder),
}

impl Decoder {
    /// Creates a decoder for a stream from member `remote` to member `local`.
    pub(crate) fn new(kind: StreamType, local: u64, remote: u64) -> Self {
        match kind {
            StreamType::MsgApp => Self::MsgApp(MsgAppDecoder::new(local, remote)),
            StreamType::Message => Self::Message(MessageDecoder::new(MESSAGE_BYTES_MAX)),
        }
    }

    /// Appends received bytes to the buffer.
    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        match self {
            Self::MsgApp(decoder) => decoder.extend(bytes),
            Self::Message(decoder) => decoder.extend(bytes),
        }
    }

    /// Returns the next complete message, if there is one.
    ///
    /// # Errors
    /// The stream is invalid, and the connection must be closed.
    pub(crate) fn decode(&mut self) -> Result<Option<Message>, DecodeError> {
        match self {
            Self::MsgApp(decoder) => decoder.decode(),
            Self::Message(decoder) => decoder.decode(),
        }
    }
}

/// Decodes length-prefixed messages.
#[derive(Debug)]
pub(crate) struct MessageDecoder {
    pending: InputBuffer,
    limit: u64,
    /// The length of the partly received message.
    length: Option<usize>,
}

impl MessageDecoder {
    /// Creates a decoder that accepts messages of up to `limit` bytes.
    pub(crate) fn new(limit: u64) -> Self {
        Self { pending: InputBuffer::default(), limit, length: None }
    }

    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.pending.0.extend_from_slice(bytes);
    }

    pub(crate) fn decode(&mut self) -> Result<Option<Message>, DecodeError> {
        if self.length.is_none() {
            self.length = self.pending.read_length(self.limit)?;
        }
        let Some(bytes) = self.length.and_then(|length| self.pending.take(length)) else {
            return Ok(None);
        };
        self.length = None;
        parse_message(bytes).map(Some)
    }

    /// The buffered bytes after the last decoded message.
    pub(crate) fn into_remainder(self) -> Bytes {
        self.pending.0.freeze()
    }
}

/// Received bytes that are not decoded yet.
#[derive(Debug, Default)]
struct InputBuffer(BytesMut);

impl InputBuffer {
    fn take(&mut self, count: usize) -> Option<Bytes> {
        (self.0.len() >= count).then(|| self.0.split_to(count).freeze())
    }

    fn read_u8(&mut self) -> Option<u8> {
        self.0.has_remaining().then(|| self.0.get_u8())
    }

    fn read_u64(&mut self) -> Option<u64> {
        (self.0.len() >= LENGTH_BYTES).then(|| self.0.get_u64())
    }

    /// Reads a length prefix, which must not exceed `limit`.
    fn read_length(&mut self, limit: u64) -> Result<Option<usize>, DecodeError> {
        let Some(length) = self.read_u64() else { return Ok(None) };
        match usize::try_from(length) {
            Ok(bytes) if length <= limit => Ok(Some(bytes)),
            _ => Err(DecodeError::TooLarge),
        }
    }
}

/// Writes a length-prefixed message.
pub(crate) fn put_message(message: &Message, out: &mut BytesMut) {
    put_length_prefixed(message, out);
}

fn put_length_prefixed(message: &impl prost::Message, out: &mut BytesMut) {
    let length = message.encoded_len();
    out.reserve(LENGTH_BYTES + length);
    out.put_u64(length as u64);
    message.encode(out).expect("BytesMut grows on demand");
}

/// Decodes an untrusted message.
///
/// # Errors
/// The bytes are not valid protobuf, or contain too many entries or a nested message.
pub(crate) fn parse_message(bytes: Bytes) -> Result<Message, DecodeError> {
    check_fields(&bytes)?;
    Ok(Message::decode(bytes)?)
}

/// Validates the top-level fields before decoding allocates memory for them.
fn check_fields(mut bytes: &[u8]) -> Result<(), DecodeError> {
    let mut entries = 0;
    while !bytes.is_empty() {
        let (tag, wire) = decode_key(&mut bytes)?;
        match tag {
            ENTRIES => entries += 1,
            RESPONSES => return Err(DecodeError::Local),
            _ => {}
        }
        skip_field(wire, tag, &mut bytes, DecodeContext::default())?;
    }
    if entries > ENTRIES_MAX { Err(DecodeError::TooManyEntries) } else { Ok(()) }
}
