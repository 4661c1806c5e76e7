//! Decides whether a request fits within the quota and on the disk.
//!
//! `store::flush::free_space` adds the methods that measure the volumes, and `store::flush::deletions` those that check
//! deletions.

use std::sync::Arc;

use etched_apply::error::Error;
use etched_mvcc::Reader;
use etched_proto::etcdserverpb::AlarmType;
use etched_settings::Config;

use crate::leases::table::Leases;
use crate::lifecycle::Lifecycle;
use crate::raft::interface::handle::RaftHandle;
use crate::state::alarms::Alarms;
use crate::state::cluster::SharedCluster;
use crate::store::database::Store;
use crate::store::database::disk_state::FileState;

/// The quota and the free disk space.
pub struct Space {
    pub(crate) config: Arc<Config>,
    pub(crate) store: Arc<Store>,
    pub(crate) reader: Reader,
    pub(crate) leases: Arc<Leases>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(super) raft: Arc<RaftHandle>,
    pub(super) cluster: SharedCluster,
    pub(super) alarms: Arc<Alarms>,
}

impl Space {
    /// Rejects a request that adds `cost` bytes if those bytes would exceed the quota or might not fit on the disk. In
    /// that case, also raises the NOSPACE alarm.
    ///
    /// # Errors
    /// [`Error::NoSpace`].
    pub fn check_quota(&self, cost: u64) -> Result<(), Error> {
        if cost == 0 {
            // Deletions and reads must work when the quota is used up.
            return Ok(());
        }
        if self.store.disk.lacks_space() {
            self.alarms.report_full_disk();
        } else if self.exceeds_quota(cost) {
            self.alarms.raise_alarm(AlarmType::Nospace);
        } else if !self.disk_is_full() {
            return Ok(());
        }
        // This can also be reached when the member has space again but a NOSPACE alarm is still active. New data is
        // then rejected without raising an alarm. Otherwise the alarms of several members could not be disarmed one at
        // a time.
        Err(Error::NoSpace)
    }

    /// Returns whether new data is rejected because the disk is full. Rejection continues until the NOSPACE alarm is
    /// disarmed, because apply would reject the entries and they would only waste WAL space.
    pub(crate) fn disk_is_full(&self) -> bool {
        self.store.disk.lacks_space()
            || self.store.disk.file() == FileState::Recovered && self.cluster.has_nospace_alarm()
    }

    /// Returns whether `cost` more bytes justify the NOSPACE alarm. A follower that is catching up still holds records
    /// that the leader removed long ago, so it leaves the quota check to the leader until it has removed those records
    /// too.
    pub fn exceeds_quota(&self, cost: u64) -> bool {
        let is_catching_up = || {
            !self.lifecycle.is_published()
                || self.store.flush.is_removing()
                || self.store.flush.is_behind()
        };
        self.store.is_near_quota(cost) && (self.raft.is_leader() || !is_catching_up())
    }

    /// Returns whether a paused reader should let a physical compaction proceed. It should not on a full volume: the
    /// reader's view pins the old pages, so the compaction would free no space.
    pub fn may_compact_under_readers(&self) -> bool {
        self.raft.is_compaction_awaited()
            && !self.store.flush.has_little_space()
            && !self.store.disk.file_is_full()
            && self.store.has_memory_for_frozen_copy(&self.reader, self.raft.budgets.limit)
    }
}
