//! Tests of the fitness decisions, with scripted clocks and links.

use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A scenario for three members. Member 0 is the first leader.
#[derive(Clone, Copy)]
struct Scenario {
    /// Returns the tick interval in milliseconds, given a member and the current leader.
    period: fn(u64, u64) -> u64,
    /// Returns the result of a large probe between two members, or `None` if the probe is lost.
    link: fn(u64, u64) -> Option<Option<Duration>>,
    round_trip: Duration,
    is_stuck: bool,
    /// Modifies a follower's tick input.
    follower: fn(&mut TickInput),
}

const PROBE_SUCCEEDS: Option<Option<Duration>> = Some(Some(ms(1)));
const HEALTHY: Scenario = Scenario {
    period: |_, _| 100,
    link: |_, _| PROBE_SUCCEEDS,
    round_trip: ms(0),
    is_stuck: false,
    follower: |_| {},
};
const STARVING: Scenario = Scenario { period: |id, _| if id == 0 { 400 } else { 100 }, ..HEALTHY };
const WRONG_MTU: Scenario = Scenario {
    link: |from, to| PROBE_SUCCEEDS.filter(|_| from != 0 && to != 0),
    is_stuck: true,
    ..HEALTHY
};

struct Simulation {
    members: [Fitness; 3],
    now: u64,
    leader: u64,
    term: u64,
    probes: usize,
    transfers_work: bool,
}

impl Simulation {
    fn new() -> Self {
        let members = [(); 3].map(|()| Fitness::new(ms(100), 10));
        let mut simulation =
            Self { members, now: 0, leader: 0, term: 1, probes: 0, transfers_work: true };
        assert_eq!(simulation.run(HEALTHY, 12), []);
        simulation
    }

    fn run(&mut self, scenario: Scenario, seconds: u64) -> Vec<TransferReason> {
        let mut reasons = Vec::new();
        for _ in 0..seconds * 100 {
            self.now += 10;
            for id in 0..3 {
                if self.now.is_multiple_of((scenario.period)(id, self.leader))
                    && let Some(decision) = self.tick(id, scenario)
                {
                    reasons.push(decision.reason);
                    if self.transfers_work {
                        self.leader = decision.successor;
                        self.term += 1;
                    }
                }
            }
        }
        reasons
    }

    fn tick(&mut self, id: u64, scenario: Scenario) -> Option<TransferDecision> {
        let now = ms(self.now);
        let index = id as usize;
        let term = self.term;
        let mut input = TickInput {
            now,
            term,
            is_leader: id == self.leader,
            leader: self.leader,
            is_willing: true,
            disk_wait_time: ms(0),
            applied: 7,
            commit: 7,
            last: 7 + u64::from(scenario.is_stuck),
            peers: (0..3).filter(|other| *other != id).map(|other| (other, 7)).collect(),
            peers_for_quorum: 1,
        };
        if !input.is_leader {
            (scenario.follower)(&mut input);
        }
        let decision = self.members[index].tick(&input);
        for to in self.members[index].take_probes() {
            self.probes += 1;
            if let Some(round_trip) = (scenario.link)(id, to) {
                self.members[index].on_probe_result(to, round_trip, now);
            }
        }
        for other in other_followers(&input).filter(|_| input.is_leader) {
            if self.members[index].requests_offers() {
                self.members[other as usize].on_offer_request(term, now - scenario.round_trip, now);
            }
            let offer = self.members[other as usize].offer(term);
            self.members[index].on_heartbeat_response(other, offer, now);
        }
        decision
    }
}

#[track_caller]
fn assert_no_transfer(scenario: Scenario) {
    assert_eq!(Simulation::new().run(scenario, 100), []);
}

#[test]
fn degraded_leader_transfers_leadership_once_within_eight_seconds() {
    for (scenario, reason) in
        [(STARVING, TransferReason::Starved), (WRONG_MTU, TransferReason::LosesLargePackets)]
    {
        for round_trip in [ms(0), ms(300)] {
            let mut simulation = Simulation::new();
            assert_eq!(simulation.run(Scenario { round_trip, ..scenario }, 8), [reason]);
            assert_eq!(simulation.run(scenario, 700), []);
        }
    }
}

#[test]
fn healthy_members_send_no_probes() {
    assert_eq!(Simulation::new().probes, 0);
}

#[test]
fn slow_leader_stays_unless_another_member_is_much_faster() {
    assert_no_transfer(Scenario { period: |_, _| 400, ..HEALTHY });
    assert_no_transfer(Scenario { period: |id, _| if id == 0 { 200 } else { 120 }, ..HEALTHY });
    assert_no_transfer(Scenario { period: |id, _| if id == 0 { 900 } else { 140 }, ..HEALTHY });
    assert_no_transfer(Scenario { period: |id, _| if id == 0 { 160 } else { 100 }, ..HEALTHY });
    assert_no_transfer(Scenario { period: |id, _| if id == 0 { 100 } else { 400 }, ..HEALTHY });
}

#[test]
fn pauses_and_brief_problems_cause_no_transfer() {
    let paused = Scenario { period: |id, _| if id == 0 { u64::MAX } else { 100 }, ..HEALTHY };
    for (scenario, seconds) in [(paused, 3), (paused, 30), (STARVING, 3), (WRONG_MTU, 2)] {
        let mut simulation = Simulation::new();
        for _ in 0..20 {
            assert_eq!(simulation.run(scenario, seconds), []);
            assert_eq!(simulation.run(HEALTHY, 3), []);
        }
    }
}

#[test]
fn leader_stays_if_its_links_are_not_the_cause_of_a_stall() {
    assert_no_transfer(Scenario { is_stuck: true, ..HEALTHY });
    assert_no_transfer(Scenario {
        link: |from, to| PROBE_SUCCEEDS.filter(|_| from != 2 && to != 2),
        ..WRONG_MTU
    });
    assert_no_transfer(Scenario {
        link: |from, _| if from == 0 { Some(None) } else { PROBE_SUCCEEDS },
        ..WRONG_MTU
    });
}

#[test]
fn leader_stays_if_a_transfer_would_not_improve_connectivity() {
    assert_no_transfer(Scenario { round_trip: ms(900), ..WRONG_MTU });
    for scenario in [STARVING, WRONG_MTU] {
        assert_no_transfer(Scenario { link: |_, _| None, ..scenario });
        assert_no_transfer(Scenario { link: |from, _| (from != 0).then_some(None), ..scenario });
        assert_no_transfer(Scenario {
            link: |from, _| (from != 0).then_some(Some(ms(900))),
            ..scenario
        });
    }
}

#[test]
fn unwilling_or_lagging_follower_does_not_offer_to_lead() {
    for scenario in [STARVING, WRONG_MTU] {
        assert_no_transfer(Scenario {
            follower: |follower| follower.is_willing = false,
            ..scenario
        });
        assert_no_transfer(Scenario {
            follower: |follower| follower.disk_wait_time = ms(600),
            ..scenario
        });
        assert_no_transfer(Scenario { follower: |follower| follower.applied = 6, ..scenario });
    }
}

#[test]
fn load_that_follows_the_leader_causes_only_one_transfer() {
    let busy = Scenario { period: |id, leader| if id == leader { 400 } else { 100 }, ..HEALTHY };
    let mut simulation = Simulation::new();
    assert_eq!(simulation.run(busy, 500).len(), 1);
    // The leader was healthy in between, so this problem does not count as inherited.
    assert_eq!(simulation.run(HEALTHY, 10), []);
    assert_eq!(simulation.run(busy, 8).len(), 1);
}

#[test]
fn leadership_does_not_return_within_a_minute() {
    let mut simulation = Simulation::new();
    assert_eq!(simulation.run(STARVING, 8).len(), 1);
    assert_eq!(simulation.run(HEALTHY, 10), []);
    let starved_followers = Scenario { period: |id, _| if id == 0 { 100 } else { 400 }, ..HEALTHY };
    assert_eq!(simulation.run(starved_followers, 40), []);
    assert_eq!(simulation.run(starved_followers, 20).len(), 1);
}

#[test]
fn failed_transfer_is_retried_once_a_minute() {
    let mut simulation = Simulation { transfers_work: false, ..Simulation::new() };
    assert_eq!(simulation.run(STARVING, 150).len(), 3);
}
