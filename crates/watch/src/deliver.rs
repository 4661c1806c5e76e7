//! Delivers the events of one revision to the matching watchers.

use std::sync::Arc;

use bytes::Bytes;
use etched_mvcc::RecordsError;

use super::EventStore;
use super::event::Event;
use super::outbox::{Events, Item, WakeList};
use super::slab::{Id, Slab};
use super::watcher::Watcher;

/// Maximum number of previous values to read while delivering a revision. Each value may need a disk read, which blocks
/// apply and all watchers. A watcher that needs more values is served by the catch-up thread.
pub(super) const PREV_KV_READS_MAX: usize = 1000;

/// The watchers that receive events of a revision, each with its events. Reused across revisions to avoid allocation.
#[derive(Debug, Default)]
pub(super) struct Recipients {
    recipients: Vec<Recipient>,
    /// Whether any recipient has a per-event permission check.
    are_guarded: bool,
}

/// One watcher's events, as indexes into the revision's event list. Usually a watcher has only one event.
#[derive(Debug)]
struct Recipient {
    watcher: Id,
    first: usize,
    more: Vec<usize>,
}

/// The most recently encoded event list, reused if the next watcher receives the same events.
struct LastEvents {
    prev_kv: bool,
    first: usize,
    more: Vec<usize>,
    events: Events,
}

impl Recipients {
    /// Collects the recipients of `events`. `find` yields the watchers of a key. Skips watchers that filter out the
    /// event type or start at a later revision.
    pub(super) fn gather(
        &mut self,
        events: &[Event<'_>],
        watchers: &mut Slab<Watcher>,
        find: impl Fn(&[u8], &mut dyn FnMut(Id)),
    ) {
        self.recipients.clear();
        self.are_guarded = false;
        for (position, event) in events.iter().enumerate() {
            find(event.key(), &mut |id| {
                let watcher = watchers.get_mut(id).expect("an indexed watcher exists");
                let revision = event.revision.main;
                let is_new = watcher.start <= revision && watcher.seen < revision;
                if is_new && watcher.options.accepts(event.is_delete()) {
                    self.are_guarded |= watcher.permission_check.is_some();
                    add(&mut self.recipients, id, watcher, position);
                }
            });
        }
    }

    /// Removes and returns the watchers that lack permission for their events, each with the reason.
    pub(super) fn take_denied(
        &mut self,
        events: &[Event<'_>],
        watchers: &Slab<Watcher>,
    ) -> Vec<(Id, String)> {
        let mut forbidden = Vec::new();
        if self.are_guarded {
            self.recipients.retain(|recipient| {
                let watcher = watchers.get(recipient.watcher).expect("a concerned watcher exists");
                let keys = recipient.positions().map(|position| events[position].key());
                let Some(reason) = watcher.denial_reason(keys) else { return true };
                forbidden.push((recipient.watcher, reason));
                false
            });
        }
        forbidden
    }

    /// Marks the events whose previous value a watcher needs. Returns whether those values should be read ahead, which
    /// is the case if there is at least one and there are no more than [`PREV_KV_READS_MAX`].
    pub(super) fn mark_previous(&self, events: &mut [Event<'_>], watchers: &Slab<Watcher>) -> bool {
        let wants = |recipient: &&Recipient| {
            watchers.get(recipient.watcher).is_some_and(|candidate| candidate.options.prev_kv)
        };
        let mut count = 0;
        for position in self.recipients.iter().filter(wants).flat_map(Recipient::positions) {
            let event = &mut events[position];
            if !event.needs_previous && event.lacks_previous() {
                event.needs_previous = true;
                count += 1;
            }
        }
        (1..=PREV_KV_READS_MAX).contains(&count)
    }

    /// Queues one response for each watcher. Adds a watcher to `slow` if its stream is full, or if more than
    /// [`PREV_KV_READS_MAX`] values would have to be read for it.
    pub(super) fn deliver(
        &mut self,
        events: &mut [Event<'_>],
        watchers: &mut Slab<Watcher>,
        history: &dyn EventStore,
        slow: &mut Vec<Id>,
        wakes: &mut WakeList,
    ) -> Result<(), RecordsError> {
        let Some(revision) = events.first().map(|event| event.revision.main) else { return Ok(()) };
        let mut last_events = None::<LastEvents>;
        let mut read = 0;
        for recipient in &self.recipients {
            let watcher = watchers.get_mut(recipient.watcher).expect("a concerned watcher exists");
            debug_assert!(
                watcher.reported < revision,
                "revision {revision} follows a response for {}",
                watcher.reported
            );
            let prev_kv = watcher.options.prev_kv;
            if prev_kv {
                let lacking = recipient
                    .positions()
                    .filter(|position| events[*position].lacks_previous())
                    .count();
                if read + lacking > PREV_KV_READS_MAX {
                    slow.push(recipient.watcher);
                    continue;
                }
                read += lacking;
            }
            if !last_events
                .as_ref()
                .is_some_and(|last_events| last_events.matches(recipient, prev_kv))
            {
                let list = recipient.encode_events(events, prev_kv, history)?;
                last_events = Some(LastEvents {
                    prev_kv,
                    first: recipient.first,
                    more: recipient.more.clone(),
                    events: list,
                });
            }
            let list = last_events.as_ref().expect("made above").events.clone();
            let watch_id = watcher.watch_id;
            let fragment = watcher.options.fragment;
            let item = Item::Events { watch_id, revision, fragment, events: list };
            if watcher.outbox.offer(item, wakes) {
                watcher.skips_progress = true;
                watcher.reported = revision;
            } else {
                slow.push(recipient.watcher);
            }
        }
        Ok(())
    }
}

fn add(recipients: &mut Vec<Recipient>, id: Id, watcher: &mut Watcher, position: usize) {
    match recipients.get_mut(watcher.recipient_position) {
        Some(recipient) if recipient.watcher == id => recipient.more.push(position),
        _ => {
            watcher.recipient_position = recipients.len();
            recipients.push(Recipient { watcher: id, first: position, more: Vec::new() });
        }
    }
}

impl Recipient {
    /// Returns the indexes of this watcher's events in the revision.
    fn positions(&self) -> impl Iterator<Item = usize> {
        std::iter::once(self.first).chain(self.more.iter().copied())
    }

    fn encode_events(
        &self,
        events: &mut [Event<'_>],
        prev_kv: bool,
        history: &dyn EventStore,
    ) -> Result<Events, RecordsError> {
        let first = events[self.first].encoded(prev_kv, history)?;
        if self.more.is_empty() {
            return Ok(Events::One(first));
        }
        let mut list: Vec<Bytes> = Vec::with_capacity(1 + self.more.len());
        list.push(first);
        for position in &self.more {
            list.push(events[*position].encoded(prev_kv, history)?);
        }
        Ok(Events::Many(Arc::new(list)))
    }
}

impl LastEvents {
    fn matches(&self, recipient: &Recipient, prev_kv: bool) -> bool {
        // Avoid comparing two empty lists, because their dangling pointers make memcmp slow (100 ns).
        let same =
            || self.more.is_empty() && recipient.more.is_empty() || self.more == recipient.more;
        self.prev_kv == prev_kv && self.first == recipient.first && same()
    }
}
