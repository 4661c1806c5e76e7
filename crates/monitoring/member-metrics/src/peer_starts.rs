//! Remembers when the other members started. Every start of etcd or etched publishes the member's name through raft.
//!
//! The record is lost when this member restarts. A rolling restart therefore adds up to at most two starts per peer,
//! however often it is repeated.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use etched_prometheus::Family;
use parking_lot::Mutex;

/// Maximum number of starts that are remembered. A further one replaces the oldest.
const STARTS_MAX: usize = 100;
const WINDOW: Duration = Duration::from_secs(3600);
/// Request IDs count up within a run, so an ID this close to the last one is a retry. The first ID of a run is random
/// in etched. In etcd, it grows by this distance every 16 ms.
const RETRY_DISTANCE_MAX: u64 = 4096;

#[derive(Debug, Default)]
pub struct PeerStarts(Mutex<VecDeque<Start>>);

#[derive(Debug)]
struct Start {
    peer: u64,
    request_id: u64,
    at: Instant,
    /// False for the start with which the peer joined the cluster.
    is_restart: bool,
}

impl PeerStarts {
    /// Records a peer's publication. A peer repeats the request after a timeout, and several copies may be committed.
    pub fn observe(&self, peer: u64, request_id: u64, is_restart: bool, now: Instant) {
        let mut starts = self.0.lock();
        if let Some(last) = starts.iter_mut().rfind(|start| start.peer == peer)
            && last.request_id.abs_diff(request_id) < RETRY_DISTANCE_MAX
        {
            last.request_id = request_id;
            return;
        }
        if starts.len() == STARTS_MAX {
            starts.pop_front();
        }
        starts.push_back(Start { peer, request_id, at: now, is_restart });
    }

    pub fn render(&self, text: &mut String, now: Instant) {
        let help = "Time since each restart of a peer in the last hour. The label order is 0 for the latest of all peers.";
        let mut family = Family::new(text, "etched_peer_restart_age_seconds", "gauge", help);
        let starts = self.0.lock();
        let restarts = starts.iter().rev().filter(|start| start.is_restart);
        for (order, start) in restarts.enumerate() {
            let age = now.duration_since(start.at);
            if age < WINDOW {
                family
                    .sample(&format!("order=\"{order}\",peer=\"{:x}\"", start.peer), age.as_secs());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_restarts_are_listed_for_an_hour() {
        let starts = PeerStarts::default();
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        starts.observe(0xa, 1 << 20, false, at(0));
        starts.observe(0xa, (1 << 20) + 1, true, at(7));
        starts.observe(0xa, 2 << 20, true, at(10));
        starts.observe(0xb, 2 << 20, true, at(20));
        starts.observe(0xa, (2 << 20) + 3, true, at(25));
        let samples = |seconds| {
            let mut text = String::new();
            starts.render(&mut text, at(seconds));
            let lines = text
                .lines()
                .filter_map(|line| line.strip_prefix("etched_peer_restart_age_seconds"));
            lines.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(samples(30), r#"{order="0",peer="b"} 10 {order="1",peer="a"} 20"#);
        assert_eq!(samples(3610), r#"{order="0",peer="b"} 3590"#);
    }
}
