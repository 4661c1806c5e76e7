//! Forwards a response of the server unchanged. It counts the messages and their bytes.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use etched_net::grpc::{ChunkSource, Method, MethodCounters, PREFIX, too_large};
use tonic::{Code, Status};

use super::message_log::MessageLog;
use super::upstream::Received;

pub(super) struct Passing {
    received: Received,
    follower: MessageBoundaries,
    count: Counting,
}

/// Counts the messages of a call and its end, also if the client does not wait for it.
pub(super) struct Counting {
    methods: Arc<MethodCounters>,
    method: Method,
    /// Where the messages go too, if the settings say so.
    log: Option<MessageLog>,
    is_ended: bool,
}

impl Counting {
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

impl Drop for Counting {
    fn drop(&mut self) {
        self.end(Code::Cancelled);
    }
}

impl Passing {
    pub(super) fn new(received: Received, limit: usize, count: Counting) -> Self {
        let follower = MessageBoundaries { limit, prefix: [0; PREFIX], begun: 0, left: 0 };
        Self { received, follower, count }
    }
}

impl ChunkSource for Passing {
    fn poll_chunk(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let this = &mut *self;
        let chunk = match ready!(this.received.poll_data(cx)) {
            Some(Ok(data)) => this.follower.pass(&data).map(|messages| {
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

/// Finds the beginnings of the messages.
struct MessageBoundaries {
    limit: usize,
    /// What has come of the next message's prefix.
    prefix: [u8; PREFIX],
    begun: usize,
    /// Bytes that the message still lacks.
    left: usize,
}

impl MessageBoundaries {
    /// How many messages begin in these bytes.
    ///
    /// # Errors
    /// One of them is too long.
    fn pass(&mut self, mut data: &[u8]) -> Result<u64, Status> {
        let mut messages = 0;
        while !data.is_empty() {
            let skipped = self.left.min(data.len());
            self.left -= skipped;
            data = &data[skipped..];
            let count = (PREFIX - self.begun).min(data.len());
            self.prefix[self.begun..][..count].copy_from_slice(&data[..count]);
            self.begun += count;
            data = &data[count..];
            if self.begun == PREFIX {
                let [_, length @ ..] = self.prefix;
                (self.begun, self.left) = (0, u32::from_be_bytes(length) as usize);
                messages += 1;
                if self.left > self.limit {
                    return Err(too_large(self.left, self.limit));
                }
            }
        }
        Ok(messages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_wherever_their_bytes_are_cut() {
        let data = b"\0\0\0\0\x02ab\0\0\0\0\0\0\0\0\0\x01c";
        for size in 1..=data.len() {
            let mut follower =
                MessageBoundaries { limit: 2, prefix: [0; PREFIX], begun: 0, left: 0 };
            let counts = data.chunks(size).map(|part| follower.pass(part).expect("short"));
            assert_eq!(counts.sum::<u64>(), 3, "parts of {size}");
            assert!(follower.pass(b"\0\0\0\0\x03").is_err());
        }
    }
}
