//! Clients that watch keys, and resume on another member after a failure. Each client tracks which events it must
//! receive next.

use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use etched_fuzz::Rng;
use etched_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use etched_proto::mvccpb::Event;
use etched_watch::{Hub, Limits, Stream};
use prost::Message as _;

use crate::checks::Checks;
use crate::requests::{any_end, any_key};

/// A client with one watch.
pub(crate) struct Watch {
    key: Bytes,
    end: Bytes,
    /// The first revision whose events have not been received. For a watch without a start revision, this is `None`
    /// until the server confirms that the watch was created.
    next: Option<i64>,
    /// The serving member's id, the number of times that its machine has started a member, and the watch stream.
    connection: Option<(u64, u64, Stream)>,
    /// How many turns the client skips before it reads again, so that its stream fills up.
    pub(crate) skipped_turns: u32,
}

impl Watch {
    pub(crate) fn new(rng: &mut Rng, checks: &Checks) -> Self {
        let key = any_key(rng);
        let mut end = any_end(rng);
        if end != "\0" && end <= key {
            end = Bytes::new();
        }
        let current = checks.last_revision();
        let next = match rng.below_u64(6) {
            0 | 1 => None,
            2 => Some(current + 1 + rng.below_u64(4) as i64),
            3 => Some(checks.compacted.max(1)),
            _ => Some((current - rng.below_u64(20) as i64).max(1)),
        };
        Self { key, end, next, connection: None, skipped_turns: 0 }
    }

    /// Watches one key from a revision.
    pub(crate) const fn from_revision(key: Bytes, revision: i64) -> Self {
        Self { key, end: Bytes::new(), next: Some(revision), connection: None, skipped_turns: 0 }
    }

    fn has(&self, key: &Bytes) -> bool {
        match &self.end[..] {
            b"" => *key == self.key,
            b"\0" => *key >= self.key,
            end => *key >= self.key && key[..] < *end,
        }
    }

    /// Returns the id of the member that serves this watch, if any, and how many times its machine has started a
    /// member.
    pub(crate) fn server(&self) -> Option<(u64, u64)> {
        self.connection.as_ref().map(|(id, incarnation, _)| (*id, *incarnation))
    }

    /// Called when the serving member is gone.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Resumes the watch on a member.
    pub(crate) fn connect(&mut self, id: u64, incarnation: u64, hub: &Hub, outbox_bytes: usize) {
        let limits = Limits { outbox_bytes, fragment_bytes: 2 << 20, group: 0 };
        let stream = hub.open_stream(limits);
        let request = WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.end.clone(),
            start_revision: self.next.unwrap_or(0),
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        stream.create(&request).expect("the request is valid");
        self.connection = Some((id, incarnation, stream));
    }

    /// Reads about `bytes` bytes of responses. Returns whether there were any.
    pub(crate) fn receive(&mut self, bytes: usize, checks: &mut Checks) -> bool {
        let Some((_, _, stream)) = &self.connection else { return false };
        let mut replies = Vec::new();
        let context = Context::from_waker(Waker::noop());
        let polled =
            stream.poll_responses(&context, &ResponseHeader::default(), bytes, &mut replies);
        for reply in replies {
            let decode = |event: &Bytes| Event::decode(event.clone()).expect("the event decodes");
            let events: Vec<Event> = reply.events.iter().map(decode).collect();
            self.take(&reply.head, &events, checks);
        }
        if polled == Poll::Ready(false) {
            // Enabling authentication closes the stream. The watch resumes later on a new stream.
            self.disconnect();
            checks.outcome.closed += 1;
        }
        polled == Poll::Ready(true)
    }

    /// Asks for a progress notification.
    pub(crate) fn ask_progress(&self, is_periodic: bool) {
        match &self.connection {
            Some((_, _, stream)) if is_periodic => stream.progress_tick(),
            Some((_, _, stream)) => stream.progress(),
            None => {}
        }
    }

    /// Sends the progress notification that the API would send during the short period after a progress request.
    pub(crate) fn notify_progress(&self) {
        if let Some((_, _, stream)) = &self.connection {
            stream.notify_progress(1);
        }
    }

    fn take(&mut self, head: &WatchResponse, events: &[Event], checks: &mut Checks) {
        let revision = head.header.as_ref().expect("every response has a header").revision;
        if head.canceled {
            let next = self.next.unwrap_or(0);
            let compacted = head.compact_revision;
            assert!(
                next < compacted && compacted <= checks.compacted,
                "a watch at {next} is canceled for a compaction at {compacted}"
            );
            self.next = Some(compacted);
            self.connection = None;
            checks.outcome.canceled += 1;
        } else if head.created {
            self.next.get_or_insert(revision + 1);
        } else if let Some(last) = events.last().and_then(|event| event.kv.as_ref()) {
            let next = self.next.expect("the watch was created before its first event");
            let expected = checks.events(next, last.mod_revision, |key| self.has(key));
            assert_eq!(events, expected, "a watch from revision {next} receives wrong events");
            self.next = Some(last.mod_revision + 1);
            checks.outcome.events += events.len() as u64;
        } else {
            self.progress(revision, checks);
        }
    }

    fn progress(&mut self, revision: i64, checks: &mut Checks) {
        let Some(next) = self.next else { return };
        let missed = checks.events(next, revision, |key| self.has(key));
        assert!(missed.is_empty(), "a progress notification comes before its events: {missed:?}");
        self.next = Some(next.max(revision + 1));
        checks.outcome.progress += 1;
    }

    /// Checks at the end of a run that the client has received every event.
    pub(crate) fn check_complete(&self, checks: &Checks) {
        let Some(next) = self.next else { return };
        let missed = checks.events(next, i64::MAX, |key| self.has(key));
        assert!(missed.is_empty(), "a watch misses events: {missed:?}");
    }
}
