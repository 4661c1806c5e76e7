//! How a watcher is treated when its user's permissions change.

use std::fmt;

/// The result of rechecking one watcher's permissions.
#[derive(Debug)]
pub enum Access {
    /// The user may read every key that the watcher covers.
    Full,
    /// Each event is checked on delivery. The first forbidden event cancels the watcher, which receives no events of
    /// that revision.
    Guarded(PermissionCheck),
    /// The watcher is canceled immediately, with this reason.
    Canceled(String),
    /// The watcher's stream is closed.
    Closed,
}

type DenyFn = dyn Fn(&[u8]) -> Option<String> + Send + Sync;

/// Checks a key, and returns the reason for denial if the watcher's user may not read it. Runs under the hub's lock.
pub struct PermissionCheck(pub Box<DenyFn>);

impl fmt::Debug for PermissionCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PermissionCheck")
    }
}
