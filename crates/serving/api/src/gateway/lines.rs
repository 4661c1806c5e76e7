//! Converts the messages of a stream to lines of JSON, in steps.
//!
//! A watch response can have any size, so a stream must not hold a whole *long* line. Such a line is produced in
//! pieces. It is encoded twice, because [`super::long_lines`] needs its length before the first piece.

use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use etched_net::grpc::{PREFIX_LEN, Pacer, Splitter};
use etched_proto::json::{Encoder, Escape, Malformed};
use etched_proto::schema::MessageId;
use tonic::Status;

use super::long_lines::LineLength;
use super::messages::{Messages, malformed};

/// The lines of a streaming response.
pub(super) struct Lines {
    messages: Messages,
    message: MessageId,
    parts: Splitter,
    pacer: Pacer,
    /// The line whose message has been read in part. Boxed to keep an idle stream small.
    line: Option<Box<Line>>,
    is_long: bool,
    /// Reads the current message ahead, only to measure its long line.
    preview: Option<Box<Preview>>,
    length: LineLength,
}

struct Preview {
    lines: Lines,
    /// The length of the pieces so far.
    bytes: usize,
}

struct Line {
    encoder: Encoder,
    out: Vec<u8>,
}

impl Line {
    fn new(message: MessageId, start: &[u8]) -> Result<Box<Self>, Malformed> {
        let mut encoder = Encoder::new(message, Escape::Html);
        let mut out = b"{\"result\":".to_vec();
        encoder.push(start, &mut out)?;
        Ok(Box::new(Self { encoder, out }))
    }

    fn finish(mut self) -> Result<Bytes, Malformed> {
        self.encoder.finish(&mut self.out)?;
        self.out.extend_from_slice(b"}\n");
        Ok(self.out.into())
    }
}

impl Lines {
    /// The length of each long line is announced in `length`.
    pub(super) fn new(messages: Messages, message: MessageId, length: LineLength) -> Self {
        Self {
            messages,
            message,
            parts: Splitter::default(),
            pacer: Pacer::default(),
            line: None,
            is_long: false,
            preview: None,
            length,
        }
    }

    /// Whether a long line has begun. No other line can be sent until it has ended.
    pub(super) const fn is_inside_line(&self) -> bool {
        self.is_long
    }

    /// Returns the next line or the next piece of a long line, or None once the call has succeeded.
    pub(super) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, Status>> {
        loop {
            ready!(self.poll_measure(cx))?;
            ready!(self.pacer.poll_ready(cx));
            if let Some(part) = self.parts.next_part(Pacer::STEP_BYTES) {
                self.pacer.spend(part.len());
                match self.step(part).map_err(malformed)? {
                    None => continue,
                    piece => return Poll::Ready(Ok(piece)),
                }
            }
            let Poll::Ready(data) = self.messages.poll_data(cx) else {
                self.pacer.rest();
                return Poll::Pending;
            };
            match data? {
                Some(data) => self.parts.push(data),
                None if self.parts.is_complete() => return Poll::Ready(Ok(None)),
                None => return Poll::Ready(Err(malformed(Malformed))),
            }
        }
    }

    /// Ready once the length of the current long line is announced, or if there is no such line.
    fn poll_measure(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        let Some(preview) = &mut self.preview else { return Poll::Ready(Ok(())) };
        while preview.lines.is_inside_line() {
            let piece = ready!(preview.lines.poll_next(cx))?;
            preview.bytes += piece.ok_or_else(|| malformed(Malformed))?.len();
        }
        self.length.announce(preview.bytes);
        self.preview = None;
        Poll::Ready(Ok(()))
    }

    /// Encodes one part of a message. Returns the bytes that can now be sent.
    fn step(&mut self, mut part: Bytes) -> Result<Option<Bytes>, Malformed> {
        let mut line = match self.line.take() {
            Some(mut line) => {
                line.encoder.push(&part, &mut line.out)?;
                line
            }
            None => {
                part.advance(PREFIX_LEN);
                self.preview_if_long(&part)?;
                Line::new(self.message, &part)?
            }
        };
        if self.parts.remaining() == 0 {
            let end = line.finish()?;
            self.is_long = false;
            return Ok(Some(end));
        }
        let has_piece = self.is_long && self.preview.is_none() && !line.out.is_empty();
        let piece = has_piece.then(|| std::mem::take(&mut line.out).into());
        self.line = Some(line);
        Ok(piece)
    }

    /// Starts measuring the line of the message that begins with `start`, if that line is long.
    fn preview_if_long(&mut self, start: &[u8]) -> Result<(), Malformed> {
        let remaining = self.parts.remaining();
        if remaining > 0
            && start.len() + remaining > Pacer::STEP_BYTES
            && let Some(rest) = self.messages.rest_of_message()
        {
            let lines = Self {
                parts: self.parts.clone(),
                line: Some(Line::new(self.message, start)?),
                is_long: true,
                ..Self::new(rest, self.message, LineLength::default())
            };
            self.preview = Some(Box::new(Preview { lines, bytes: 0 }));
            self.is_long = true;
        }
        Ok(())
    }
}
