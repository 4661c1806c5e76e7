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
    has_permission_checks: bool,
}

/// One watcher's events, as indexes into the revision's event list. Usually a watcher has only one event.
#[derive(Debug)]
struct Recipient {
    watcher: Id,
    first: usize,
    other_positions: Vec<usize>,
}

/// The most recently encoded event list, reused if the next watcher receives the same events.
struct LastEvents {
    prev_kv: bool,
    first: usize,
    other_positions: Vec<usize>,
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
        self.has_permission_checks = false;
        for (position, event) in events.iter().enumerate() {
            find(event.key(), &mut |id| {
                let watcher = watchers.get_mut(id).expect("an indexed watcher exists");
                let revision = event.revision.main;
                let is_new = watcher.start <= revision && watcher.seen < revision;
                if is_new && watcher.options.accepts(event.is_delete()) {
                    self.has_permission_checks |= watcher.permission_check.is_some();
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
        if self.has_permission_checks {
            self.recipients.retain(|recipient| {
                let watcher =
                    watchers.get(recipient.watcher).expect("a recipient's watcher exists");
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
        let wants_prev_kv = |recipient: &&Recipient| {
            watchers.get(recipient.watcher).is_some_and(|candidate| candidate.options.prev_kv)
        };
        let mut count = 0;
        for position in self.recipients.iter().filter(wants_prev_kv).flat_map(Recipient::positions)
        {
            let event = &mut events[position];
            if !event.needs_previous && event.lacks_previous() {
                event.needs_previous = true;
                count += 1;
            }
        }
        (1..=PREV_KV_READS_MAX).contains(&count)
    }

    /// Queues one response for each watcher. Adds a watcher to `slow_watchers` if its stream is full, or if more than
    /// [`PREV_KV_READS_MAX`] values would have to be read for it.
    pub(super) fn deliver(
        &mut self,
        events: &mut [Event<'_>],
        watchers: &mut Slab<Watcher>,
        history: &dyn EventStore,
        slow_watchers: &mut Vec<Id>,
        wakes: &mut WakeList,
    ) -> Result<(), RecordsError> {
        let Some(revision) = events.first().map(|event| event.revision.main) else { return Ok(()) };
        let mut last_events = None::<LastEvents>;
        let mut read = 0;
        for recipient in &self.recipients {
            let watcher =
                watchers.get_mut(recipient.watcher).expect("a recipient's watcher exists");
            debug_assert!(
                watcher.reported < revision,
                "revision {revision} follows a response for {}",
                watcher.reported
            );
            let prev_kv = watcher.options.prev_kv;
            if prev_kv {
                let missing_prev_kvs = recipient
                    .positions()
                    .filter(|position| events[*position].lacks_previous())
                    .count();
                if read + missing_prev_kvs > PREV_KV_READS_MAX {
                    slow_watchers.push(recipient.watcher);
                    continue;
                }
                read += missing_prev_kvs;
            }
            if !last_events
                .as_ref()
                .is_some_and(|last_events| last_events.matches(recipient, prev_kv))
            {
                let list = recipient.encode_events(events, prev_kv, history)?;
                last_events = Some(LastEvents {
                    prev_kv,
                    first: recipient.first,
                    other_positions: recipient.other_positions.clone(),
                    events: list,
                });
            }
            let list = last_events.as_ref().expect("the event list was built above").events.clone();
            let watch_id = watcher.watch_id;
            let fragment = watcher.options.fragment;
            let item = Item::Events { watch_id, revision, fragment, events: list };
            if watcher.outbox.offer(item, wakes) {
                watcher.skips_progress = true;
                watcher.reported = revision;
            } else {
                slow_watchers.push(recipient.watcher);
            }
        }
        Ok(())
    }
}

fn add(recipients: &mut Vec<Recipient>, id: Id, watcher: &mut Watcher, position: usize) {
    match recipients.get_mut(watcher.recipient_position) {
        Some(recipient) if recipient.watcher == id => recipient.other_positions.push(position),
        _ => {
            watcher.recipient_position = recipients.len();
            recipients.push(Recipient {
                watcher: id,
                first: position,
                other_positions: Vec::new(),
            });
        }
    }
}

impl Recipient {
    /// Returns the indexes of this watcher's events in the revision.
    fn positions(&self) -> impl Iterator<Item = usize> {
        std::iter::once(self.first).chain(self.other_positions.iter().copied())
    }

    fn encode_events(
        &self,
        events: &mut [Event<'_>],
        prev_kv: bool,
        history: &dyn EventStore,
    ) -> Result<Events, RecordsError> {
        let first = events[self.first].encoded(prev_kv, history)?;
        if self.other_positions.is_empty() {
            return Ok(Events::One(first));
        }
        let mut list: Vec<Bytes> = Vec::with_capacity(1 + self.other_positions.len());
        list.push(first);
        for position in &self.other_positions {
            list.push(events[*position].encoded(prev_kv, history)?);
        }
        Ok(Events::Many(Arc::new(list)))
    }
}

impl LastEvents {
    fn matches(&self, recipient: &Recipient, prev_kv: bool) -> bool {
        // Avoid comparing two empty lists, because their dangling pointers make memcmp slow (100 ns).
        let same_positions = || {
            self.other_positions.is_empty() && recipient.other_positions.is_empty()
                || self.other_positions == recipient.other_positions
        };
        self.prev_kv == prev_kv && self.first == recipient.first && same_positions()
    }
}
