//! One watcher of a client. It must get exactly the events of the history, in order, whichever streams deliver them.

use etched_fuzz::Rng;
use etched_proto::etcdserverpb as pb;
use etched_proto::mvccpb::Event;
use tokio::time::Instant;

use super::super::history::{BULK, History};
use super::super::model::Span;
use super::keys::any_span;
use crate::exemptions::Exemption;

pub(super) struct Watcher {
    pub(super) span: Span,
    wants_previous: bool,
    wants_fragments: bool,
    pub(super) wants_progress: bool,
    /// The first revision that the watcher has not seen, or 0 before a watch from the current revision is created.
    pub(super) next: i64,
    /// Its id on the current stream.
    pub(super) id: i64,
    /// Set once the current stream has confirmed it.
    pub(super) created: Option<Creation>,
}

#[derive(Clone, Copy)]
pub(super) struct Creation {
    pub(super) at: Instant,
    /// Whether the watcher has begun with the next revision, so that it had nothing to catch up with.
    pub(super) is_synced: bool,
}

impl Watcher {
    /// `seen` is a recent revision. Watchers with the same `subject` want the same events, so the proxy can combine them.
    pub(super) fn new(
        prefix: &str,
        subject: u64,
        wants_progress: bool,
        seen: i64,
        rng: &mut Rng,
    ) -> Self {
        let subject = &mut Rng::new(subject);
        let wants_fragments = rng.chance(if prefix == BULK { 40 } else { 10 });
        Self {
            span: if prefix == BULK || subject.chance(40) {
                Span::prefix(prefix)
            } else {
                any_span(prefix, subject)
            },
            wants_previous: subject.chance(40) || wants_fragments,
            wants_fragments,
            wants_progress,
            next: rng.pick(&[0, 0, 0, 1, seen / 2, seen + 3]),
            id: 0,
            created: None,
        }
    }

    pub(super) fn request(&self) -> pb::WatchCreateRequest {
        pb::WatchCreateRequest {
            key: self.span.key.clone(),
            range_end: self.span.end.clone(),
            start_revision: self.next,
            progress_notify: self.wants_progress,
            prev_kv: self.wants_previous,
            fragment: self.wants_fragments,
            watch_id: self.id,
            ..Default::default()
        }
    }

    /// The revision of the first event that has not arrived.
    pub(super) fn missing(&self, history: &History) -> Option<i64> {
        let from = Some(self.next).filter(|next| *next > 0)?;
        history.events(&self.span, from, i64::MAX).first().map(revision_of)
    }

    pub(super) fn on_created(&mut self, revision: i64) {
        self.next = if self.next == 0 { revision + 1 } else { self.next };
        self.created = Some(Creation { at: Instant::now(), is_synced: self.next == revision + 1 });
    }

    pub(super) fn on_progress(&mut self, history: &History, revision: i64) {
        let overtaken = self.missing(history).filter(|missing| *missing <= revision);
        assert_eq!(overtaken, None, "progress overtakes an event: revision {revision}");
        self.next = self.next.max(revision + 1);
    }

    pub(super) fn on_events(&mut self, history: &History, mut events: Vec<Event>) {
        assert!(self.created.is_some(), "events come before the creation of their watcher");
        for event in &mut events {
            let revision = revision_of(event);
            let key = &event.kv.as_ref().expect("an event has a key").key;
            let expected = history.get(key, revision - 1).filter(|_| self.wants_previous);
            let previous = event.prev_kv.take();
            let is_compacted = previous.is_none() && revision <= history.compacted();
            let is_expected =
                previous == expected || Exemption::CompactedPreviousValue.covers(is_compacted);
            assert!(is_expected, "a previous value is wrong: {revision}");
        }
        let last = events.last().map_or(0, revision_of);
        let expected = history.events(&self.span, self.next, last);
        let [got, wanted] =
            [&events, &expected].map(|list| Vec::from_iter(list.iter().map(revision_of)));
        assert!(
            events == expected,
            "a watch receives wrong events: got {got:?}, expected {wanted:?}"
        );
        self.next = last + 1;
    }
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().expect("an event has a key").mod_revision
}
