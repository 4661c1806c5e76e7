//! What becomes of a watcher when the permissions of its user change.

use std::fmt;

/// The result of a review of one watcher.
#[derive(Debug)]
pub enum Access {
    /// Its user may read all its keys.
    Full,
    /// Each event is checked when it is due. The first forbidden one cancels the watcher, which gets nothing of that
    /// revision.
    Guarded(PermissionCheck),
    /// It is canceled at once, with this reason.
    Canceled(String),
    /// Its stream is closed.
    Closed,
}

type DenyFn = dyn Fn(&[u8]) -> Option<String> + Send + Sync;

/// Gives the reason why the user of a watcher may not read a key now. It runs under the hub's lock.
pub struct PermissionCheck(pub Box<DenyFn>);

impl fmt::Debug for PermissionCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PermissionCheck")
    }
}
