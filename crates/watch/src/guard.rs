//! How a watcher is treated when its user's permissions change.

use std::fmt;

/// The result of rechecking one watcher's permissions.
#[derive(Debug)]
pub enum Access {
    /// Its user may read all its keys.
    Full,
    /// Each event is checked on delivery. The first forbidden event cancels the watcher, which receives no events of
    /// that revision.
    Guarded(PermissionCheck),
    /// It is canceled at once, with this reason.
    Canceled(String),
    /// Its stream is closed.
    Closed,
}

type DenyFn = dyn Fn(&[u8]) -> Option<String> + Send + Sync;

/// Returns the reason if the watcher's user may not read a key. Runs under the hub's lock.
pub struct PermissionCheck(pub Box<DenyFn>);

impl fmt::Debug for PermissionCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PermissionCheck")
    }
}
