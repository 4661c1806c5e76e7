//! The changes of keys over time.
//!
//! [`Replay`] lists every change of a range, oldest first. [`recent_changes`] pages backwards through one key, which is
//! cheaper for the cluster. [`History`] pairs each change from any source with the value that it replaced.

mod recent;
mod replay;

use std::collections::HashMap;

use etched_proto::mvccpb::KeyValue;
use etched_proto::mvccpb::event::EventType;

pub use etched_proto::mvccpb::Event;
pub use recent::{
    Earlier, PAGE_CHANGES_MAX, RecentChange, RecentPage, last_deletion, recent_changes,
};
pub use replay::Replay;

use crate::compare::Action;
use crate::error::Error;
use crate::spool::{Position, Spool};

/// One change of a key.
#[derive(Debug)]
pub struct Entry {
    /// The key after the change. A deletion has only the key and the mod revision.
    pub kv: KeyValue,
    pub action: Action,
    /// The last known value before the change.
    pub previous: Option<KeyValue>,
}

/// Remembers the last value of each key, outside memory.
#[derive(Debug)]
pub struct History {
    values: Spool,
    positions: HashMap<Box<[u8]>, Position>,
}

impl Default for History {
    fn default() -> Self {
        Self { values: Spool::new(), positions: HashMap::new() }
    }
}

impl History {
    /// Adds the next change.
    ///
    /// # Errors
    /// [`Error::Scratch`].
    pub fn add(&mut self, event: Event) -> Result<Entry, Error> {
        let is_deletion = event.r#type() == EventType::Delete;
        let kv = event.kv.unwrap_or_default();
        let (action, position) = if is_deletion {
            (Action::Delete, self.positions.remove(&*kv.key))
        } else {
            let action = if kv.version == 1 { Action::Create } else { Action::Overwrite };
            (action, self.positions.insert(kv.key[..].into(), self.values.push(&kv)?))
        };
        let previous = position.map(|position| self.values.get(position)).transpose()?;
        Ok(Entry { kv, action, previous: previous.map(|(kv, _)| kv) })
    }
}
