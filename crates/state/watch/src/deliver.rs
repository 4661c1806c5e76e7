//! Delivers the events of one revision to the matching watchers.

use etched_mvcc::RecordsError;

use super::EventStore;
use super::event::{Event, Events, MESSAGE_BYTES_MAX};
use super::outbox::{Item, WakeList};
use super::positions::Positions;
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
    positions: Positions,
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
    /// [`PREV_KV_READS_MAX`] values would have to be read for it, or more bytes than `room`.
    pub(super) fn deliver(
        &mut self,
        events: &mut [Event<'_>],
        watchers: &mut Slab<Watcher>,
        history: &dyn EventStore,
        room: &mut usize,
        slow_watchers: &mut Vec<Id>,
        wakes: &mut WakeList,
    ) -> Result<(), RecordsError> {
        let Some(revision) = events.first().map(|event| event.revision.main) else { return Ok(()) };
        // The latest response, which is reused if the next watcher receives the same events.
        let mut last = None::<(bool, &Positions, Events)>;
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
            let positions = &recipient.positions;
            let list = match &last {
                Some(last) if last.0 == prev_kv && last.1 == positions => last.2.clone(),
                _ => {
                    if !recipient.prepare(events, prev_kv, history, &mut read, room)? {
                        slow_watchers.push(recipient.watcher);
                        continue;
                    }
                    let list = Events::build(events, positions, prev_kv, history)?;
                    last.insert((prev_kv, positions, list)).2.clone()
                }
            };
            let watch_id = watcher.watch_id;
            let fragment = watcher.options.fragment;
            let item = Item::Events { watch_id, revision, fragment, prev_kv, events: list };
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
        Some(recipient) if recipient.watcher == id => recipient.positions.push(position),
        _ => {
            watcher.recipient_position = recipients.len();
            recipients.push(Recipient { watcher: id, positions: Positions::one(position) });
        }
    }
}

impl Recipient {
    /// Returns the indexes of this watcher's events in the revision.
    fn positions(&self) -> impl Iterator<Item = usize> {
        self.positions.iter()
    }

    /// Reads the previous values that this watcher needs, and counts them in `read`. Returns false if its response is
    /// left to the catch-up thread.
    fn prepare(
        &self,
        events: &mut [Event<'_>],
        prev_kv: bool,
        history: &dyn EventStore,
        read: &mut usize,
        room: &mut usize,
    ) -> Result<bool, RecordsError> {
        if prev_kv {
            let missing = self.positions().filter(|at| events[*at].lacks_previous()).count();
            if *read + missing > PREV_KV_READS_MAX {
                return Ok(false);
            }
            *read += missing;
        }
        let mut bytes = 0;
        for position in self.positions() {
            let event = &mut events[position];
            if prev_kv && !event.read_previous(history, room)? {
                return Ok(false);
            }
            bytes += event.field_len(prev_kv, history)?;
        }
        Ok(bytes <= MESSAGE_BYTES_MAX)
    }
}
