//! Merges the answers of the members.
//!
//! Loads are added up. A lease belongs to its latest renewer at any member. All members hold the queue of a lock, so
//! the newest copy is used, and its leases are looked up among the renewers of all members.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use etched_client::Error;
use etched_proto::etchedpb as pb;

use crate::Answer;
use crate::report::{
    Caller, Certificate, Contender, Key, Kind, Lease, Load, Lock, Missing, Party, Prefix, Reason,
    Report, Watcher,
};

#[derive(Default)]
struct Merger {
    report: Report,
    callers: BTreeMap<Party, (Load, Vec<String>)>,
    prefixes: BTreeMap<Bytes, Prefix>,
    leases: BTreeMap<i64, Lease>,
    /// Each queue with the revision at which it was read.
    queues: BTreeMap<Bytes, (i64, pb::LockQueue)>,
}

/// Merges the answers, each with the name of its member. If `only_lease` is not 0, no other lease is listed.
pub(crate) fn merge<'a>(
    answers: impl Iterator<Item = (&'a str, Answer)>,
    only_lease: i64,
) -> Report {
    let mut merger = Merger::default();
    for (member, answer) in answers {
        match answer {
            Ok(mut sample) => {
                merger.report.members.push(member.to_owned());
                merger.add_load(member, &mut sample);
                merger.add_leases(member, &mut sample);
                merger.add_warnings(member, sample);
            }
            Err((reason, error)) => merger.report.missing.push(missing(member, reason, &error)),
        }
    }
    merger.finish(only_lease)
}

fn missing(member: &str, reason: Reason, error: &Error) -> Missing {
    let why = match reason {
        Reason::Unsupported => "runs etcd or an older etched".to_owned(),
        Reason::Unreachable => format!("cannot be reached ({error})"),
        Reason::Unauthenticated | Reason::Refused => format!("refuses to answer ({error})"),
    };
    let text = format!(
        "{member} {why}, so the requests, watchers, lease renewals and certificates of its clients are missing."
    );
    Missing { member: member.to_owned(), reason, text }
}

impl Merger {
    fn add_load(&mut self, member: &str, sample: &mut pb::SampleResponse) {
        let add = |sum: &mut Load, load: &pb::CallerLoad| {
            sum.requests += load.requests;
            sum.received_bytes += load.received_bytes;
            sum.sent_bytes += load.sent_bytes;
        };
        let report = &mut self.report;
        report.seconds = report.seconds.max(sample.window_us as f64 / 1e6);
        report.is_approximate |= sample.is_approximate;
        if !sample.only_user.is_empty() {
            report.only_user = Some(sample.only_user.clone());
        }
        add(&mut report.total, &sample.total.take().unwrap_or_default());
        for mut load in sample.callers.drain(..) {
            let (sum, members) = self.callers.entry(party(load.caller.take())).or_default();
            add(sum, &load);
            members.push(member.to_owned());
        }
        for load in sample.prefixes.drain(..) {
            let sum = self.prefixes.entry(load.prefix.clone()).or_default();
            sum.prefix = Key(load.prefix);
            sum.reads += load.reads;
            sum.read_bytes += load.read_bytes;
            sum.writes += load.writes;
            sum.written_bytes += load.written_bytes;
        }
    }

    fn add_leases(&mut self, member: &str, sample: &mut pb::SampleResponse) {
        let report = &mut self.report;
        report.omitted_leases += omitted(sample.lease_count, &sample.leases);
        report.omitted_locks = report.omitted_locks.max(omitted(sample.lock_count, &sample.locks));
        for lease in sample.leases.drain(..) {
            let idle_seconds = lease.idle_ms as f64 / 1e3;
            // The members answer at slightly different times, so a grant could seem to follow the first renewal.
            let is_better = |known: &Lease| {
                (!lease.is_renewed, idle_seconds) < (!known.is_renewed, known.idle_seconds)
            };
            if self.leases.get(&lease.id).is_none_or(is_better) {
                let merged = Lease {
                    id: hexadecimal(lease.id),
                    renewer: party(lease.renewer),
                    member: member.to_owned(),
                    is_renewed: lease.is_renewed,
                    idle_seconds,
                    ttl: lease.ttl,
                    keys: lease.keys.into_iter().map(Key).collect(),
                    has_more_keys: lease.has_more_keys,
                };
                self.leases.insert(lease.id, merged);
            }
        }
        let revision = sample.header.unwrap_or_default().revision;
        for queue in sample.locks.drain(..) {
            if self.queues.get(&queue.name).is_none_or(|(known, _)| *known < revision) {
                self.queues.insert(queue.name.clone(), (revision, queue));
            }
        }
    }

    fn add_warnings(&mut self, member: &str, sample: pb::SampleResponse) {
        let report = &mut self.report;
        report.omitted_watchers += omitted(sample.watcher_count, &sample.watchers);
        report.omitted_certificates += omitted(sample.certificate_count, &sample.certificates);
        report.watchers.extend(sample.watchers.into_iter().map(|watcher| Watcher {
            owner: party(watcher.owner),
            member: member.to_owned(),
            key: Key(watcher.key),
            range_end: Key(watcher.range_end),
            revisions: watcher.revisions,
            pending_events: watcher.pending_events,
        }));
        report.certificates.extend(sample.certificates.into_iter().map(|it| Certificate {
            name: it.name,
            member: member.to_owned(),
            expires_at: it.expires_at,
            expires_soon: it.expires_soon,
            refusal: Some(it.refusal).filter(|refusal| !refusal.is_empty()),
            connections: it.connections,
            addresses: it.addresses,
        }));
    }

    fn finish(self, only_lease: i64) -> Report {
        let Self { mut report, callers, prefixes, mut leases, queues } = self;
        let caller = |(party, (load, members))| Caller { party, load, members };
        report.callers = callers.into_iter().map(caller).collect();
        report
            .callers
            .sort_by_key(|caller| Reverse((caller.load.requests, caller.load.sent_bytes)));
        report.prefixes = prefixes.into_values().collect();
        report.prefixes.sort_by_key(|prefix| Reverse(prefix.reads + prefix.writes));
        report.watchers.sort_by_key(|watcher| Reverse(watcher.revisions));
        report.certificates.sort_by_key(|it| (it.refusal.is_none(), it.expires_at));
        report.locks = queues.into_values().map(|(_, queue)| lock(queue, &leases)).collect();
        report.locks.sort_by_key(|lock| Reverse(lock.waiter_count));
        leases.retain(|id, _| only_lease == 0 || *id == only_lease);
        let used = |lease: &Lease| lease.idle_seconds / lease.ttl.max(1) as f64;
        report.leases = leases.into_values().collect();
        report.leases.sort_by(|a, b| used(b).total_cmp(&used(a)));
        report
    }
}

fn lock(queue: pb::LockQueue, leases: &BTreeMap<i64, Lease>) -> Lock {
    let mut contenders = queue.leases.iter().map(|id| Contender {
        lease: (*id != 0).then(|| hexadecimal(*id)),
        renewer: leases.get(id).map(|lease| lease.renewer.clone()),
        member: leases.get(id).map(|lease| lease.member.clone()),
    });
    let holder = contenders.next();
    let waiter_count = queue.length.saturating_sub(1);
    Lock { name: Key(queue.name), holder, waiters: contenders.collect(), waiter_count }
}

fn party(party: Option<pb::Party>) -> Party {
    let party = party.unwrap_or_default();
    let kind = match party.kind() {
        pb::party::Kind::User => Kind::User,
        pb::party::Kind::Certificate => Kind::Certificate,
        pb::party::Kind::Address => Kind::Address,
    };
    Party { kind, name: party.name, address: Some(party.address).filter(|it| !it.is_empty()) }
}

fn omitted<T>(count: u64, listed: &[T]) -> u64 {
    count.saturating_sub(listed.len() as u64)
}

fn hexadecimal(lease: i64) -> String {
    format!("{lease:016x}")
}

#[cfg(test)]
mod tests {
    use etched_proto::etcdserverpb::ResponseHeader;

    use super::*;

    fn sample(revision: i64, queue: &[i64], leases: &[(i64, &str, bool, u64)]) -> Answer {
        let lease = |&(id, name, is_renewed, idle_ms): &(i64, &str, bool, u64)| pb::LeaseRenewer {
            id,
            renewer: Some(pb::Party { name: name.to_owned(), ..pb::Party::default() }),
            is_renewed,
            idle_ms,
            ..pb::LeaseRenewer::default()
        };
        let length = queue.len() as u64;
        Ok(pb::SampleResponse {
            header: Some(ResponseHeader { revision, ..ResponseHeader::default() }),
            leases: leases.iter().map(lease).collect(),
            locks: vec![pb::LockQueue { name: "lock".into(), leases: queue.to_vec(), length }],
            ..pb::SampleResponse::default()
        })
    }

    #[test]
    fn newest_queue_is_joined_with_the_latest_renewal_at_any_member() {
        let answers = [
            ("a", sample(7, &[1, 2, 3, 4], &[(2, "before", true, 900), (3, "granter", false, 5)])),
            ("b", sample(8, &[2, 3, 4], &[(2, "after", true, 100), (3, "renewer", true, 50)])),
            ("c", Err((Reason::Unsupported, Error::Refused(String::new())))),
        ];
        let report = merge(answers.into_iter(), 0);
        let [Lock { holder, waiters, waiter_count: 2, .. }] = &report.locks[..] else {
            panic!("{:?}", report.locks);
        };
        let names = holder.iter().chain(waiters).map(|it| it.renewer.as_ref().map(|it| &*it.name));
        assert_eq!(names.collect::<Vec<_>>(), [Some("after"), Some("renewer"), None]);
        assert!(report.missing[0].text.starts_with("c runs etcd"));
    }
}
