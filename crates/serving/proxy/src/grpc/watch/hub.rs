//! Finds the group of each watcher, and starts and stops the groups' shared watches.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use etched_proto::etcdserverpb::WatchCreateRequest;

use super::group::{Group, GroupKey, User, Watcher};
use super::shared_stream::{SharedStream, SharedStreams};
use crate::grpc::metrics::Metrics;
use crate::grpc::namespace::Namespace;
use crate::grpc::stream_key::StreamKey;
use crate::grpc::upstream::Upstream;

/// Maximum number of cached token-to-user mappings. At the limit the cache is cleared. New streams that use a forgotten
/// token then share watches only with streams that use the same token.
const LOGINS_MAX: usize = 16_384;

/// The registry of all watcher groups.
pub(in crate::grpc) struct Hub {
    pub(super) upstream: Rc<Upstream>,
    pub(super) namespace: Arc<Namespace>,
    /// Maximum size of a server's response.
    pub(super) response_bytes_max: usize,
    /// The groups that have at least one watcher.
    groups: RefCell<HashMap<GroupKey, GroupEntry>>,
    shared_streams: Rc<SharedStreams>,
    /// Maps auth tokens to user names.
    logins: RefCell<HashMap<Vec<u8>, String>>,
}

struct GroupEntry {
    group: Rc<Group>,
    /// The stream on which the group's latest shared watch was started. That watch may have been lost since.
    stream: Option<Rc<SharedStream>>,
}

impl Hub {
    pub(in crate::grpc) fn new(
        upstream: &Rc<Upstream>,
        metrics: &Arc<Metrics>,
        namespace: &Arc<Namespace>,
        response_bytes_max: usize,
    ) -> Rc<Self> {
        Rc::new(Self {
            upstream: Rc::clone(upstream),
            namespace: Arc::clone(namespace),
            response_bytes_max,
            groups: RefCell::default(),
            shared_streams: SharedStreams::new(upstream, metrics, namespace, response_bytes_max),
            logins: RefCell::default(),
        })
    }

    /// Records that a server has given `token` to the user `name`.
    pub(in crate::grpc) fn record_login(&self, token: String, name: String) {
        let mut logins = self.logins.borrow_mut();
        if logins.len() >= LOGINS_MAX {
            logins.clear();
        }
        logins.insert(token.into_bytes(), name);
    }

    pub(super) fn user(&self, stream_key: &StreamKey) -> User {
        let Some(token) = &stream_key.token else { return User::Anonymous };
        let name = self.logins.borrow().get(token.as_bytes()).cloned();
        name.map_or_else(|| User::Token(token.clone()), User::Named)
    }

    /// Returns the group for a new watcher, creating it if necessary. Returns None if the watcher requests fragmented
    /// responses.
    pub(super) fn group(
        &self,
        request: &WatchCreateRequest,
        stream_key: &StreamKey,
        user: &User,
    ) -> Option<Rc<Group>> {
        if request.fragment {
            return None;
        }
        let scope = GroupKey::new(request, stream_key, user);
        let mut groups = self.groups.borrow_mut();
        let entry = groups
            .entry(scope.clone())
            .or_insert_with(|| GroupEntry { group: Rc::new(Group::new(scope)), stream: None });
        Some(Rc::clone(&entry.group))
    }

    /// Adds a watcher to its group if it has caught up with the group. Starts a shared watch once a group has two
    /// watchers.
    pub(super) fn try_coalesce(&self, watcher: &Rc<Watcher>, stream_key: &StreamKey) {
        let Some(group) = &watcher.group else { return };
        if group.may_join(watcher) {
            group.join(watcher);
        } else if group.may_start() {
            let mut groups = self.groups.borrow_mut();
            let entry = groups.get_mut(&group.scope).expect("a group with watchers is registered");
            group.starting();
            entry.stream.insert(self.shared_streams.get_or_open(stream_key)).start(group);
        }
    }

    /// Returns the stream that carries the group's shared watch, if any.
    pub(super) fn shared_stream(&self, group: &Group) -> Option<Rc<SharedStream>> {
        let groups = self.groups.borrow();
        // A cancelled watcher may still refer to an earlier group with the same group key.
        let entry = groups.get(&group.scope).filter(|entry| std::ptr::eq(&*entry.group, group))?;
        entry.stream.clone().filter(|_| group.has_shared_watch())
    }

    /// Removes a cancelled watcher from its group. The group and its shared watch end when the last watcher leaves.
    pub(super) fn leave(&self, group: &Rc<Group>, watcher: &Watcher) {
        let shared_stream = self.shared_stream(group);
        if group.leave(watcher) {
            self.groups.borrow_mut().remove(&group.scope);
            if let Some(shared_stream) = shared_stream {
                shared_stream.stop(group);
            }
        }
    }

    /// Returns how many server-side watches are avoided by sharing, over all groups.
    pub(in crate::grpc) fn coalesced_watchers(&self) -> usize {
        self.groups.borrow().values().map(|entry| entry.group.saved_watches()).sum()
    }
}
