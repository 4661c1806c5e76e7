//! Carries the watch hub over a restart that installs a snapshot.
//!
//! The snapshot replaces the entries that changed users and roles, so every watch is checked against the snapshot's
//! users before it can receive an event.

use std::sync::Arc;

use etched_apply::users::Users;
use etched_authentication::Auth;
use etched_mvcc::Reader;
use etched_watch::{Access, CatchUp, Hub};

use super::permissions::access;

/// The paused hub of a member that has stopped, and the users for whom its watches were last checked.
#[derive(Clone)]
pub struct KeptWatches {
    hub: Arc<Hub>,
    users: Arc<Users>,
}

impl KeptWatches {
    pub fn new(hub: &Arc<Hub>, auth: &Auth) -> Self {
        Self { hub: Arc::clone(hub), users: Arc::clone(auth.users()) }
    }

    /// Continues the watches on the store of `reader`, before any entry is applied to it. Returns `None` if the hub had
    /// to be closed instead.
    pub(crate) fn resume(self, reader: &Reader, users: &Arc<Users>) -> Option<(Arc<Hub>, CatchUp)> {
        let hash = |users: &Users, name: &str| {
            users.password(name).ok().and_then(|password| password.hash)
        };
        let wakes = self.hub.recheck_permissions(|user, key, range_end| {
            if !users.is_enabled() {
                return Access::Full;
            }
            let exists = users.has_user(user);
            let former_hash = hash(&self.users, user);
            if exists && former_hash.is_some() && former_hash != hash(users, user) {
                // The user may have been deleted, and the name given to someone else. The client must log in again.
                return Access::Closed;
            }
            access(users, user, !exists, key, range_end)
        });
        wakes.wake_all();
        let catch_up = self.hub.resume(reader.current_revision(), reader.compact_revision())?;
        Some((self.hub, catch_up))
    }
}
