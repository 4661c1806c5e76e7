//! Checks that a member's log lines match those of etcd's raft.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

mod support;

use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use etched_consensus::{ConfChange, ConfChangeKind};
use support::Member;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Collects each line, prefixed with its level.
#[derive(Clone, Default)]
struct Lines(Arc<Mutex<Vec<String>>>);

impl Subscriber for Lines {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |_: &Field, text: &dyn Debug| {
            self.0.lock().unwrap().push(format!("{} {text:?}", event.metadata().level()));
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

#[test]
fn start_election_and_membership_changes_are_logged() {
    let lines = Lines::default();
    tracing::subscriber::with_default(lines.clone(), || {
        let mut member = Member::new(10, &[11, 10], &[]);
        let mut change = |kind, node_id| {
            let change = ConfChange { id: 0, kind, node_id, context: Default::default() };
            member.node.apply_conf_change(&change).unwrap();
        };
        change(ConfChangeKind::RemoveNode, 11);
        change(ConfChangeKind::AddLearnerNode, 12);
        member.node.campaign().unwrap();
    });
    let lines = lines.0.lock().unwrap();
    for expected in [
        "INFO newRaft a [peers: [a,b], term: 0, commit: 0, applied: 0, lastindex: 0, lastterm: 0]",
        "INFO a switched to configuration voters=(a)",
        "INFO a switched to configuration voters=(a) learners=(c)",
        "INFO a received MsgVoteResp from a at term 1",
        "INFO a became leader at term 1",
    ] {
        assert!(lines.iter().any(|line| line == expected), "{expected} is not in {lines:#?}");
    }
}
