//! etcd's "msgappv2" format, a compact encoding for consecutive `MsgApp` messages.
//!
//! Both sides track the current term and the index of the last entry sent. If an append continues from that index in
//! the same term, only its entries and its commit index are sent.

use bytes::{BufMut as _, BytesMut};
use etched_proto::raftpb::{Entry, Message, MessageType};
use prost::Message as _;

use super::{
    DecodeError, ENTRIES_MAX, InputBuffer, LENGTH_BYTES, MESSAGE_BYTES_MAX, is_link_heartbeat,
    link_heartbeat, parse_message, put_length_prefixed, put_message,
};

const LINK_HEARTBEAT: u8 = 0;
const APP_ENTRIES: u8 = 1;
const APP: u8 = 2;

/// The term and log index from which the next append is expected to continue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Position {
    term: u64,
    index: u64,
}

impl Position {
    /// The position after a message that was sent in full.
    fn after(message: &Message) -> Self {
        let index = message.entries.last().map_or(message.index, |entry| entry.index);
        Self { term: message.term.unwrap_or_default(), index: index.unwrap_or_default() }
    }

    /// Whether `message` continues at this position without overflowing the index.
    fn continues(self, message: &Message) -> bool {
        let log_term = message.log_term.unwrap_or_default();
        self.index.checked_add(message.entries.len() as u64).is_some()
            && self.index == message.index.unwrap_or_default()
            && self.term == log_term
            && log_term == message.term.unwrap_or_default()
    }
}

/// Encodes messages in the msgappv2 format.
#[derive(Debug, Default)]
pub(crate) struct MsgAppEncoder {
    position: Position,
}

impl MsgAppEncoder {
    pub(crate) fn encode(&mut self, message: &Message, out: &mut BytesMut) {
        if is_link_heartbeat(message) {
            out.put_u8(LINK_HEARTBEAT);
        } else if self.position.continues(message) {
            out.put_u8(APP_ENTRIES);
            out.put_u64(message.entries.len() as u64);
            for entry in &message.entries {
                put_length_prefixed(entry, out);
                self.position.index += 1;
            }
            out.put_u64(message.commit.unwrap_or_default());
        } else {
            out.put_u8(APP);
            put_message(message, out);
            self.position = Position::after(message);
        }
    }
}

/// Decodes messages in the msgappv2 format.
#[derive(Debug)]
pub(crate) struct MsgAppDecoder {
    local: u64,
    remote: u64,
    position: Position,
    pending: InputBuffer,
    state: State,
}

/// The item that the decoder expects next.
#[derive(Debug)]
enum State {
    Type,
    Count,
    Entries(Entries),
    /// Expects the length of a full message (`None`), or a message of the given length.
    Message(Option<usize>),
}

/// The entries of a partially received append.
#[derive(Debug)]
struct Entries {
    /// The number of entries that are not read yet.
    left: u64,
    /// Remaining byte budget for the entries of this append.
    bytes_left: u64,
    /// The length of the partly received entry.
    length: Option<usize>,
    read: Vec<Entry>,
}

impl MsgAppDecoder {
    pub(crate) fn new(local: u64, remote: u64) -> Self {
        let position = Position::default();
        let pending = InputBuffer::default();
        Self { local, remote, position, pending, state: State::Type }
    }

    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        self.pending.0.extend_from_slice(bytes);
    }

    pub(crate) fn decode(&mut self) -> Result<Option<Message>, DecodeError> {
        loop {
            match &mut self.state {
                State::Type => {
                    let Some(kind) = self.pending.read_u8() else { return Ok(None) };
                    self.state = match kind {
                        LINK_HEARTBEAT => return Ok(Some(link_heartbeat())),
                        APP_ENTRIES => State::Count,
                        APP => State::Message(None),
                        other => return Err(DecodeError::Type(other)),
                    };
                }
                State::Count => {
                    let Some(left) = self.pending.read_u64() else { return Ok(None) };
                    self.state = State::Entries(Entries::with_count(left)?);
                }
                State::Entries(entries) => {
                    let Some(commit) = entries.read_all(&mut self.pending)? else {
                        return Ok(None);
                    };
                    let read = std::mem::take(&mut entries.read);
                    self.state = State::Type;
                    return self.append(read, commit).map(Some);
                }
                State::Message(length) => {
                    if length.is_none() {
                        *length = self.pending.read_length(MESSAGE_BYTES_MAX)?;
                    }
                    let Some(bytes) = length.and_then(|length| self.pending.take(length)) else {
                        return Ok(None);
                    };
                    self.state = State::Type;
                    let message = parse_message(bytes)?;
                    self.position = Position::after(&message);
                    return Ok(Some(message));
                }
            }
        }
    }

    /// Reconstructs the full append from its entries and commit index.
    fn append(&mut self, entries: Vec<Entry>, commit: u64) -> Result<Message, DecodeError> {
        let Position { term, index } = self.position;
        self.position.index = index.checked_add(entries.len() as u64).ok_or(DecodeError::Index)?;
        Ok(Message {
            r#type: Some(MessageType::MsgApp as i32),
            from: Some(self.remote),
            to: Some(self.local),
            term: Some(term),
            log_term: Some(term),
            index: Some(index),
            entries,
            commit: Some(commit),
            ..Message::default()
        })
    }
}

impl Entries {
    fn with_count(left: u64) -> Result<Self, DecodeError> {
        if left > ENTRIES_MAX {
            return Err(DecodeError::TooManyEntries);
        }
        Ok(Self { left, bytes_left: MESSAGE_BYTES_MAX, length: None, read: Vec::new() })
    }

    /// Reads the buffered entries. Once all are read, returns the commit index that follows them.
    fn read_all(&mut self, pending: &mut InputBuffer) -> Result<Option<u64>, DecodeError> {
        while self.left > 0 {
            if self.length.is_none() {
                self.length = pending.read_length(self.bytes_left)?;
            }
            let Some(bytes) = self.length.and_then(|length| pending.take(length)) else {
                return Ok(None);
            };
            let consumed = (bytes.len() + LENGTH_BYTES) as u64;
            self.bytes_left = self.bytes_left.saturating_sub(consumed);
            self.length = None;
            self.left -= 1;
            self.read.push(Entry::decode(bytes)?);
        }
        Ok(pending.read_u64())
    }
}
