//! Gives the events of one revision to the watchers of their keys.

use std::sync::Arc;

use bytes::Bytes;
use etched_mvcc::RecordsError;

use super::History;
use super::event::Event;
use super::outbox::{Events, Item, Wakes};
use super::slab::{Id, Slab};
use super::watcher::Watcher;

/// Most previous values that are read while the events of a revision are delivered. Each may need a read of the disk,
/// and apply and all watchers wait for it. A watcher that needs more previous values gets its events from the catch-up.
pub(super) const PREVIOUS_MAX: usize = 1000;

/// The watchers that get events of a revision, each with its events. Kept between revisions to use its memory again.
#[derive(Debug, Default)]
pub(super) struct Recipients {
    shares: Vec<Recipient>,
    /// Whether any of them has a guard.
    are_guarded: bool,
}

/// The events of one watcher, by their places in the revision. Usually there is one.
#[derive(Debug)]
struct Recipient {
    watcher: Id,
    first: usize,
    more: Vec<usize>,
}

/// The last list of events. The next watcher uses it too if it gets the same events.
struct LastEvents {
    prev_kv: bool,
    first: usize,
    more: Vec<usize>,
    events: Events,
}

impl Recipients {
    /// Finds the watchers that get events: `find` names them for a key, and they must want this kind of event and not
    /// start at a later revision.
    pub(super) fn gather(
        &mut self,
        events: &[Event<'_>],
        watchers: &mut Slab<Watcher>,
        find: impl Fn(&[u8], &mut dyn FnMut(Id)),
    ) {
        self.shares.clear();
        self.are_guarded = false;
        for (place, event) in events.iter().enumerate() {
            find(event.key(), &mut |id| {
                let watcher = watchers.get_mut(id).expect("an indexed watcher exists");
                let revision = event.revision.main;
                let is_new = watcher.start <= revision && watcher.seen < revision;
                if is_new && watcher.wants.takes(event.is_delete()) {
                    self.are_guarded |= watcher.guard.is_some();
                    add(&mut self.shares, id, watcher, place);
                }
            });
        }
    }

    /// Takes out the watchers that may not get their events, each with the reason.
    pub(super) fn take_forbidden(
        &mut self,
        events: &[Event<'_>],
        watchers: &Slab<Watcher>,
    ) -> Vec<(Id, String)> {
        let mut forbidden = Vec::new();
        if self.are_guarded {
            self.shares.retain(|share| {
                let watcher = watchers.get(share.watcher).expect("a concerned watcher exists");
                let keys = share.places().map(|place| events[place].key());
                let Some(reason) = watcher.refusal(keys) else { return true };
                forbidden.push((share.watcher, reason));
                false
            });
        }
        forbidden
    }

    /// Marks the events whose previous value a watcher needs. Returns whether they should be read ahead: there are some,
    /// and no more than [`PREVIOUS_MAX`].
    pub(super) fn mark_previous(&self, events: &mut [Event<'_>], watchers: &Slab<Watcher>) -> bool {
        let wants =
            |share: &&Recipient| watchers.get(share.watcher).is_some_and(|of| of.wants.prev_kv);
        let mut count = 0;
        for place in self.shares.iter().filter(wants).flat_map(Recipient::places) {
            let event = &mut events[place];
            if !event.needs_previous && event.lacks_previous() {
                event.needs_previous = true;
                count += 1;
            }
        }
        (1..=PREVIOUS_MAX).contains(&count)
    }

    /// Queues one response for each watcher. Adds a watcher to `slow` if its stream is full, or if more than
    /// [`PREVIOUS_MAX`] values would have to be read for it.
    pub(super) fn deliver(
        &mut self,
        events: &mut [Event<'_>],
        watchers: &mut Slab<Watcher>,
        history: &dyn History,
        slow: &mut Vec<Id>,
        wakes: &mut Wakes,
    ) -> Result<(), RecordsError> {
        let Some(revision) = events.first().map(|event| event.revision.main) else { return Ok(()) };
        let (mut made, mut read) = (None::<LastEvents>, 0);
        for share in &self.shares {
            let watcher = watchers.get_mut(share.watcher).expect("a concerned watcher exists");
            let prev_kv = watcher.wants.prev_kv;
            if prev_kv {
                let lacking =
                    share.places().filter(|place| events[*place].lacks_previous()).count();
                if read + lacking > PREVIOUS_MAX {
                    slow.push(share.watcher);
                    continue;
                }
                read += lacking;
            }
            if !made.as_ref().is_some_and(|made| made.fits(share, prev_kv)) {
                let list = share.list(events, prev_kv, history)?;
                made = Some(LastEvents {
                    prev_kv,
                    first: share.first,
                    more: share.more.clone(),
                    events: list,
                });
            }
            let list = made.as_ref().expect("made above").events.clone();
            let (watch_id, fragment) = (watcher.watch_id, watcher.wants.fragment);
            let item = Item::Events { watch_id, revision, fragment, events: list };
            if watcher.outbox.offer(item, wakes) {
                watcher.skips_progress = true;
            } else {
                slow.push(share.watcher);
            }
        }
        Ok(())
    }
}

fn add(shares: &mut Vec<Recipient>, id: Id, watcher: &mut Watcher, place: usize) {
    match shares.get_mut(watcher.mark) {
        Some(share) if share.watcher == id => share.more.push(place),
        _ => {
            watcher.mark = shares.len();
            shares.push(Recipient { watcher: id, first: place, more: Vec::new() });
        }
    }
}

impl Recipient {
    /// The places of its events in the revision.
    fn places(&self) -> impl Iterator<Item = usize> {
        std::iter::once(self.first).chain(self.more.iter().copied())
    }

    fn list(
        &self,
        events: &mut [Event<'_>],
        prev_kv: bool,
        history: &dyn History,
    ) -> Result<Events, RecordsError> {
        let first = events[self.first].encoded(prev_kv, history)?;
        if self.more.is_empty() {
            return Ok(Events::One(first));
        }
        let mut list: Vec<Bytes> = Vec::with_capacity(1 + self.more.len());
        list.push(first);
        for place in &self.more {
            list.push(events[*place].encoded(prev_kv, history)?);
        }
        Ok(Events::Many(Arc::new(list)))
    }
}

impl LastEvents {
    fn fits(&self, share: &Recipient, prev_kv: bool) -> bool {
        // Two empty lists are not compared: their dangling pointers make memcmp slow (100 ns).
        let same = || self.more.is_empty() && share.more.is_empty() || self.more == share.more;
        self.prev_kv == prev_kv && self.first == share.first && same()
    }
}
