//! Proposes alarms on behalf of the server. `SharedCluster` has the alarms that are active.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use etched_apply::raft_request::{self, RequestKind};
use etched_proto::MemberId;
use etched_proto::etcdserverpb::alarm_request::AlarmAction;
use etched_proto::etcdserverpb::{AlarmRequest, AlarmType};
use etched_settings::Config;

use crate::network_thread::deadlines::with_deadline;
use crate::raft::interface::event::Event;
use crate::raft::interface::handle::RaftHandle;
use crate::state::clock;
use crate::state::cluster::SharedCluster;
use crate::store::database::Store;

/// Raises and disarms alarms.
pub struct Alarms {
    pub(super) member_id: MemberId,
    pub(super) config: Arc<Config>,
    pub(super) raft: Arc<RaftHandle>,
    pub(super) cluster: SharedCluster,
    pub(super) store: Arc<Store>,
}

impl Alarms {
    /// Raises an alarm for this member, unless the alarm is active already.
    pub fn raise_alarm(&self, alarm: AlarmType) {
        self.raise_alarm_for(self.member_id.get(), alarm);
    }

    /// Raises an alarm for a member, or for all members if `member_id` is 0, unless the alarm is active already.
    /// Without a leader this does nothing: each refused request would add one more waiting proposal, and a later
    /// request raises the alarm anyway.
    pub(crate) fn raise_alarm_for(&self, member_id: u64, alarm: AlarmType) {
        let alarm = alarm as i32;
        if self.raft.leader().is_none() || self.cluster.read().alarms.contains(&(member_id, alarm))
        {
            return;
        }
        if alarm == AlarmType::Nospace as i32 {
            self.raft.status.nospace_proposed.store(true, Ordering::Release);
            self.store.own_alarm.proposed(clock::now());
        }
        self.propose_alarm(AlarmAction::Activate, member_id, alarm);
    }

    /// Proposes to raise or to disarm an alarm, and does not wait for the outcome.
    pub(crate) fn propose_alarm(&self, action: AlarmAction, member_id: u64, alarm: i32) {
        let request = AlarmRequest { action: action as i32, member_id, alarm };
        let id = self.raft.ids.next();
        let data = raft_request::encode_message(id, RequestKind::Alarm, &request);
        self.raft.inbox.push(Event::Propose { id, data, waiter: None });
    }

    /// Reports a full disk. Raises the NOSPACE alarm, unless `repair::detect::full_member` has to query the peers
    /// first.
    pub(crate) fn report_full_disk(&self) {
        let disk = &self.store.disk;
        disk.found_full.notify_one();
        if !disk.defers_alarm.load(Ordering::Acquire) || self.cluster.read().members.len() == 1 {
            self.raise_alarm(AlarmType::Nospace);
        }
    }

    /// Waits until the NOSPACE alarm is applied locally, if this member raised it. Called before a client gets a
    /// no-space error, so that `/health` and Status then show the alarm, as in etcd.
    pub async fn wait_for_nospace_alarm(&self) {
        let deadline = tokio::time::Instant::now() + self.config.request_timeout();
        let is_raising = || {
            self.raft.status.nospace_proposed.load(Ordering::Acquire)
                || self.store.disk.lacks_space()
        };
        loop {
            let applied = self.raft.alarm_raised.notified();
            if self.cluster.has_nospace_alarm() || !is_raising() || self.raft.leader().is_none() {
                return;
            }
            if with_deadline(Some(deadline), applied).await.is_err() {
                return self.raft.status.nospace_proposed.store(false, Ordering::Release);
            }
        }
    }
}
