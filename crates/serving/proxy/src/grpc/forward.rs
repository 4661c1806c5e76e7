//! Forwards a server's response unchanged, while counting its messages and checking their size.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etched_net::grpc::{ChunkSource, MessagePosition, Method, MethodCounters, too_large};
use tonic::{Code, Status};

use super::message_log::MessageLog;
use super::upstream::UpstreamResponse;

pub(super) struct ForwardedBody {
    received: UpstreamResponse,
    boundaries: MessageBoundaries,
    count: CallGuard,
}

/// Records the messages and the end of a call in the metrics, even if the client cancels it.
pub(super) struct CallGuard {
    methods: Arc<MethodCounters>,
    method: Method,
    /// Logs the messages, if message logging is enabled.
    log: Option<MessageLog>,
    is_ended: bool,
}

impl CallGuard {
    pub(super) fn start(
        methods: &Arc<MethodCounters>,
        method: Method,
        log: Option<MessageLog>,
    ) -> Self {
        methods.started(method);
        Self { methods: Arc::clone(methods), method, log, is_ended: false }
    }

    pub(super) fn received(&self, message: &[u8]) {
        self.methods.received(self.method);
        if let Some(log) = &self.log {
            log.request(message);
        }
    }

    /// Records one sent message, which is given as slices.
    pub(super) fn sent(&self, message: &[&[u8]]) {
        self.methods.sent(self.method, 1);
        if let Some(log) = &self.log {
            log.response(message);
        }
    }

    /// Records that the call has failed without a response.
    pub(super) fn failed(&mut self, status: &Status) {
        if let Some(log) = &self.log {
            log.error(status);
        }
        self.end(status.code());
    }

    pub(super) fn end(&mut self, code: Code) {
        if !std::mem::replace(&mut self.is_ended, true) {
            self.methods.handled(self.method, code, None);
        }
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

impl ForwardedBody {
    pub(super) fn new(received: UpstreamResponse, limit: usize, count: CallGuard) -> Self {
        let boundaries = MessageBoundaries { limit, position: MessagePosition::default() };
        Self { received, boundaries, count }
    }
}

impl ChunkSource for ForwardedBody {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let this = &mut *self;
        let chunk = match ready!(this.received.poll_data(cx)) {
            Some(Ok(data)) => this.boundaries.advance(&data).map(|messages| {
                this.count.methods.sent(this.count.method, messages);
                data
            }),
            Some(Err(status)) => Err(status),
            None => {
                this.count.end(Code::Ok);
                return Poll::Ready(None);
            }
        };
        if let Err(status) = &chunk {
            this.count.end(status.code());
        }
        Poll::Ready(Some(chunk))
    }
}

/// Counts the messages in a byte stream, and limits their size.
struct MessageBoundaries {
    limit: usize,
    position: MessagePosition,
}

impl MessageBoundaries {
    /// Returns the number of messages that begin in `data`.
    ///
    /// # Errors
    /// A message exceeds the size limit.
    fn advance(&mut self, mut data: &[u8]) -> Result<u64, Status> {
        let mut messages = 0;
        while let Some(prefix) = self.position.next_prefix(&mut data) {
            if prefix.length > self.limit {
                return Err(too_large(prefix.length, self.limit));
            }
            messages += 1;
        }
        Ok(messages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_across_chunk_boundaries() {
        let data = b"\0\0\0\0\x02ab\0\0\0\0\0\0\0\0\0\x01c";
        for size in 1..=data.len() {
            let mut boundaries =
                MessageBoundaries { limit: 2, position: MessagePosition::default() };
            let counts = data
                .chunks(size)
                .map(|part| boundaries.advance(part).expect("the message is within the limit"));
            assert_eq!(counts.sum::<u64>(), 3, "parts of {size}");
            assert!(boundaries.advance(b"\0\0\0\0\x03").is_err());
        }
    }
}
