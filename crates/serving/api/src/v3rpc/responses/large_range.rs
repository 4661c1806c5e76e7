//! Sends a large Range response in key order, one window at a time. A window is a consecutive part of the response that
//! is read into memory at once.
//!
//! ```text
//! length computed ──> wait for a memory permit ──> read a window on the read pool ──block by block──> HTTP/2 stream
//!                         ^                                                       (as fast as the client reads)
//!                         └────────── next window, or the unsent rest of this window ────────┘
//! ```
//!
//! If the records are scattered in storage (see `etched_mvcc`), small windows read the same pages repeatedly. In that
//! case the response uses a large window if the memory is free, but does not wait for the extra memory.
//!
//! While other requests are waiting for memory, a window is discarded if its client stalls or has held it for
//! [`PERMIT_TTL`]. Later windows are limited to the amount that the client read in that time. The response's revision
//! is protected from compaction for [`PIN_TIMEOUT`]. After that, a compaction above the revision makes the response
//! fail. A physical compaction does not wait for this timeout.
//!
//! The same timeout bounds how long a response keeps a database that a snapshot has replaced. After it, the response
//! continues in the new database.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use etched_apply::error::Error;
use etched_mvcc::{LargeRange, Window};
use etched_proto::raw::{RawRangeResponse, Wire};
use tokio::time::Instant;
use tonic::Status;

use super::buffered_response;
use super::chunked::{self, Sender};
use super::reply::{check_length, read_error};
use crate::state::memory::{LARGE_BYTES, MemoryPermit, PERMIT_TTL, POLL_INTERVAL};
use crate::state::{Api, Frontend};
use crate::v3rpc::read_pool::on_read_pool_with_cost;
use etched_net::grpc::{Framed, GzipMessage, PREFIX_LEN};
use etched_net::origin::{CallContext, CallerId};

/// Number of default-sized windows that fit into the memory budget for reads.
const WINDOWS: usize = 20;
const WINDOW_BYTES_MAX: usize = 8 << 20;
/// How long a response can delay a compaction, or the release of a replaced database.
const PIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a range one window at a time. `revision` goes into the header.
///
/// # Errors
/// The first window cannot be read, or the response exceeds the maximum message size.
pub(crate) async fn stream_in_chunks(
    api: Arc<Api>,
    context: CallContext,
    range: LargeRange,
    revision: i64,
) -> Result<Framed, Status> {
    let head = RawRangeResponse {
        header: Some(api.member.raft.header(revision)),
        ..RawRangeResponse::default()
    };
    let tail = range.head();
    let length = head.wire_len() + range.bytes() + tail.wire_len();
    check_length(length)?;
    let mut start = BytesMut::with_capacity(64);
    start.put_u8(0);
    start.put_u32(length as u32);
    head.write(&mut start);
    let mut end = BytesMut::with_capacity(16);
    tail.write(&mut end);
    let mut response = WindowedRange {
        frontend: api.frontend.upgrade().ok_or(Error::Stopped)?,
        api: Arc::clone(&api),
        caller: context.caller,
        remaining: range.bytes(),
        range: Arc::new(range),
        sent: 0,
        window_max: usize::MAX,
        scattered: false,
        began: Instant::now(),
    };
    let start = start.freeze();
    let end = end.freeze();
    // gRPC allows any message to be uncompressed. That is the last resort, because some clients apply their receive
    // limit to the compressed size.
    if context.compresses && !buffered_response::is_too_large(&api, length) {
        let (message, permit) = response.compress(start, end).await?;
        return buffered_response::send_message(api, permit, message).await;
    }
    chunked::message(&api.memory, |sender| async move { response.send(&sender, start, end).await })
        .await
}

struct WindowedRange {
    frontend: Arc<Frontend>,
    /// The run whose store `range` reads.
    api: Arc<Api>,
    caller: CallerId,
    range: Arc<LargeRange>,
    /// Number of response bytes from the current position of `range` to its end.
    remaining: usize,
    /// How many of the `remaining` bytes are already sent.
    sent: usize,
    /// The largest window that the client is expected to read in time.
    window_max: usize,
    /// Whether a window has shown that the records are scattered.
    scattered: bool,
    began: Instant,
}

impl WindowedRange {
    async fn send(&mut self, sender: &Sender, start: Bytes, end: Bytes) -> Result<(), Status> {
        let mut start = Some(start);
        while !self.range.is_done() {
            let (window, permit) = match self.read(sender).await {
                Err(_) if self.frontend.has_restarted(self.api.run) => {
                    let next = self.frontend.serving().await?;
                    self.move_to(next);
                    continue;
                }
                read => read?,
            };
            if let Some(start) = start.take() {
                sender.send(start).await?;
            }
            if !self.send_window(sender, window, permit).await? {
                // The window was discarded. Wait until the client resumes reading before loading the rest again.
                self.wait_with_pin_timeout(sender.ready()).await?;
            }
        }
        self.range_mut().unpin();
        self.wait_with_pin_timeout(sender.send(end)).await
    }

    /// Builds the whole compressed message in memory, because its length must be sent first but is known only at the
    /// end.
    async fn compress(mut self, start: Bytes, end: Bytes) -> Result<(Bytes, MemoryPermit), Status> {
        let api = Arc::clone(&self.api);
        let bytes = self.remaining.min(self.default_window_bytes());
        let caller = self.caller;
        let mut permit = self
            .wait_with_pin_timeout(api.memory.reads.acquire(caller, self.remaining + bytes))
            .await;
        let mut gzip = GzipMessage::default().push(&start[PREFIX_LEN..])?;
        while !self.range.is_done() {
            self.unpin_if_expired();
            let step = move || {
                let window = self.range.window(bytes, true);
                let window = window.map_err(read_error)?;
                let window = window.expect("scattered records are accepted");
                self.range_mut().advance(&window);
                let gzip = window.blocks.iter().try_fold(gzip, |gzip, block| gzip.push(block))?;
                Ok((self, gzip, permit))
            };
            (self, gzip, permit) = on_read_pool_with_cost(caller, bytes, step).await?;
        }
        Ok((gzip.push(&end)?.finish()?.into_bytes(), permit))
    }

    fn default_window_bytes(&self) -> usize {
        (self.api.memory.reads.bytes / WINDOWS).min(WINDOW_BYTES_MAX)
    }

    /// Sends the unsent part of a window. Returns false if the window had to be released.
    async fn send_window(
        &mut self,
        sender: &Sender,
        mut window: Window,
        mut permit: MemoryPermit,
    ) -> Result<bool, Status> {
        let bytes = window.blocks.iter().map(Bytes::len).sum();
        if bytes > self.remaining {
            // A snapshot has brought another history.
            return Err(Error::Stopped.into());
        }
        // A single record may be larger than the window.
        permit.resize(bytes);
        permit.set_ttl(PERMIT_TTL);
        let mut offset = 0;
        let sent_before = self.sent;
        for mut block in std::mem::take(&mut window.blocks) {
            let length = block.len();
            block.advance(length.min(self.sent - offset));
            offset += length;
            if !block.is_empty() {
                self.wait_with_pin_timeout(sender.send_with_permit(&mut block, &permit)).await?;
                self.sent = offset - block.len();
            }
            if !block.is_empty() {
                self.window_max = (self.sent - sent_before).max(LARGE_BYTES);
                return Ok(false);
            }
            permit.resize(permit.bytes().saturating_sub(length));
        }
        if !permit.is_expired() {
            self.window_max = self.window_max.saturating_mul(2);
        }
        self.remaining -= offset;
        self.sent -= offset;
        self.range_mut().advance(&window);
        Ok(true)
    }

    /// Reads the next window, and returns it with its memory permit.
    async fn read(&mut self, sender: &Sender) -> Result<(Window, MemoryPermit), Status> {
        let frontend = Arc::clone(&self.frontend);
        let pool = &frontend.memory.reads;
        let max_bytes = self.remaining.min(self.window_max);
        loop {
            // Use smaller windows when many responses are in flight, unless that would cause extra reads.
            let share = if self.scattered {
                max_bytes
            } else {
                (sender.fair_share_bytes() / 4).max(LARGE_BYTES)
            };
            let default_size = max_bytes.min(share).min(self.default_window_bytes());
            let sizes =
                std::iter::successors(Some(max_bytes.min(pool.permit_bytes_max())), |size| {
                    Some(size / 2)
                });
            let mut sizes = sizes.take_while(|size| self.scattered && *size > default_size);
            let permit = match sizes.find_map(|size| pool.try_acquire(self.caller, size)) {
                Some(large) => large,
                None => self.wait_with_pin_timeout(pool.acquire(self.caller, default_size)).await,
            };
            // Accept scattered records if a larger window would not help, as is the case for the last window.
            match self.window(self.scattered || default_size == max_bytes, permit).await? {
                (Some(window), permit) => return Ok((window, permit)),
                (None, _) => self.scattered = true,
            }
        }
    }

    /// Waits for `future`, and unpins the revision if [`PIN_TIMEOUT`] elapses in the meantime.
    async fn wait_with_pin_timeout<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            self.unpin_if_expired();
            if let Ok(output) = tokio::time::timeout(POLL_INTERVAL, future.as_mut()).await {
                return output;
            }
        }
    }

    async fn window(
        &self,
        scattered: bool,
        permit: MemoryPermit,
    ) -> Result<(Option<Window>, MemoryPermit), Status> {
        let range = Arc::clone(&self.range);
        on_read_pool_with_cost(self.caller, permit.bytes(), move || {
            let window = range.window(permit.bytes(), scattered);
            // Drop this reference before the task returns, because the caller needs exclusive access to `range`.
            drop(range);
            Ok((window.map_err(read_error)?, permit))
        })
        .await
    }

    fn unpin_if_expired(&mut self) {
        if self.began.elapsed() >= PIN_TIMEOUT {
            self.range_mut().unpin();
            if let Some(next) = self.frontend.try_serving().filter(|api| api.run > self.api.run) {
                self.move_to(next);
            }
        } else if self.api.member.space.may_compact_under_readers() {
            self.range_mut().release_compaction();
        }
    }

    fn move_to(&mut self, next: Arc<Api>) {
        next.member.reader.adopt_range(self.range_mut());
        self.api = next;
    }

    fn range_mut(&mut self) -> &mut LargeRange {
        Arc::get_mut(&mut self.range).expect("no read task shares the range between windows")
    }
}
