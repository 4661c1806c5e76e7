//! A member that does not campaign itself must still vote.

use std::time::Duration;

use etched_consensus::Config;
use etched_proto::raftpb::{Message, MessageType};

use crate::support::{ELECTION_TICKS, Member, config, filter_by_type};

fn message(kind: MessageType, from: u64, term: u64) -> Message {
    Message {
        r#type: Some(kind.into()),
        from: Some(from),
        to: Some(3),
        term: Some(term),
        ..Message::default()
    }
}

#[test]
fn follower_with_a_hanging_disk_grants_pre_votes_only_after_the_election_timeout() {
    // Try many seeds, so that some of them produce the shortest possible election timeout.
    for seed in 0..50 {
        for (ticks, votes) in [(ELECTION_TICKS - 1, 0), (ELECTION_TICKS, 1)] {
            let mut member =
                Member::from_config(&Config { seed: Some(seed), ..config(3) }, &[1, 2, 3], &[]);
            member.disk_works = false;
            member.node.step(message(MessageType::MsgHeartbeat, 1, 2)).unwrap();
            member.drain();
            for _ in 0..ticks {
                member.node.tick(Duration::ZERO);
            }
            member.persist();
            member.node.step(message(MessageType::MsgPreVote, 2, 3)).unwrap();
            let sent = member.drain();
            assert_eq!(
                filter_by_type(&sent, MessageType::MsgPreVoteResp).len(),
                votes,
                "seed {seed}"
            );
            assert_eq!(filter_by_type(&sent, MessageType::MsgPreVote), []);
        }
    }
}
