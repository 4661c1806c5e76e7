//! Tests of the fitness decisions, with scripted clocks and links.

use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A scenario for three members. Member 0 is the first leader.
#[derive(Clone, Copy)]
struct Scene {
    /// Returns the tick interval in milliseconds, given a member and the current leader.
    period: fn(u64, u64) -> u64,
    /// Returns the result of a large probe between two members, or `None` if the probe is lost.
    link: fn(u64, u64) -> Option<Option<Duration>>,
    round_trip: Duration,
    is_stuck: bool,
    /// Modifies a follower's tick input.
    follower: fn(&mut TickInput),
}

const PASSES: Option<Option<Duration>> = Some(Some(ms(1)));
const WELL: Scene = Scene {
    period: |_, _| 100,
    link: |_, _| PASSES,
    round_trip: ms(0),
    is_stuck: false,
    follower: |_| {},
};
const STARVING: Scene = Scene { period: |id, _| if id == 0 { 400 } else { 100 }, ..WELL };
const WRONG_MTU: Scene =
    Scene { link: |from, to| PASSES.filter(|_| from != 0 && to != 0), is_stuck: true, ..WELL };

struct Play {
    members: [Fitness; 3],
    now: u64,
    leader: u64,
    term: u64,
    probes: usize,
    transfers_work: bool,
}

impl Play {
    fn new() -> Self {
        let members = [(); 3].map(|()| Fitness::new(ms(100), 10));
        let mut play =
            Self { members, now: 0, leader: 0, term: 1, probes: 0, transfers_work: true };
        assert_eq!(play.run(WELL, 12), []);
        play
    }

    fn run(&mut self, scene: Scene, seconds: u64) -> Vec<TransferReason> {
        let mut troubles = Vec::new();
        for _ in 0..seconds * 100 {
            self.now += 10;
            for id in 0..3 {
                if self.now.is_multiple_of((scene.period)(id, self.leader))
                    && let Some(verdict) = self.tick(id, scene)
                {
                    troubles.push(verdict.reason);
                    if self.transfers_work {
                        self.leader = verdict.successor;
                        self.term += 1;
                    }
                }
            }
        }
        troubles
    }

    fn tick(&mut self, id: u64, scene: Scene) -> Option<TransferDecision> {
        let now = ms(self.now);
        let own = id as usize;
        let term = self.term;
        let mut facts = TickInput {
            now,
            term,
            is_leader: id == self.leader,
            leader: self.leader,
            is_willing: true,
            disk_wait_time: ms(0),
            applied: 7,
            commit: 7,
            last: 7 + u64::from(scene.is_stuck),
            peers: (0..3).filter(|other| *other != id).map(|other| (other, 7)).collect(),
            peers_for_quorum: 1,
        };
        if !facts.is_leader {
            (scene.follower)(&mut facts);
        }
        let verdict = self.members[own].tick(&facts);
        for to in self.members[own].take_probes() {
            self.probes += 1;
            if let Some(took) = (scene.link)(id, to) {
                self.members[own].on_probe_result(to, took, now);
            }
        }
        for other in other_followers(&facts).filter(|_| facts.is_leader) {
            if self.members[own].requests_offers() {
                self.members[other as usize].on_offer_request(term, now - scene.round_trip, now);
            }
            let offer = self.members[other as usize].offer(term);
            self.members[own].on_heartbeat_response(other, offer, now);
        }
        verdict
    }
}

#[track_caller]
fn stays(scene: Scene) {
    assert_eq!(Play::new().run(scene, 100), []);
}

#[test]
fn a_useless_leader_gives_up_once_and_within_eight_seconds() {
    for (scene, trouble) in
        [(STARVING, TransferReason::Starved), (WRONG_MTU, TransferReason::LosesLargePackets)]
    {
        for round_trip in [ms(0), ms(300)] {
            let mut play = Play::new();
            assert_eq!(play.run(Scene { round_trip, ..scene }, 8), [trouble]);
            assert_eq!(play.run(scene, 700), []);
        }
    }
}

#[test]
fn members_without_trouble_send_no_probes() {
    assert_eq!(Play::new().probes, 0);
}

#[test]
fn the_leader_stays_unless_another_member_is_far_less_starved() {
    stays(Scene { period: |_, _| 400, ..WELL });
    stays(Scene { period: |id, _| if id == 0 { 200 } else { 120 }, ..WELL });
    stays(Scene { period: |id, _| if id == 0 { 900 } else { 140 }, ..WELL });
    stays(Scene { period: |id, _| if id == 0 { 160 } else { 100 }, ..WELL });
    stays(Scene { period: |id, _| if id == 0 { 100 } else { 400 }, ..WELL });
}

#[test]
fn pauses_and_short_troubles_are_no_reason() {
    let paused = Scene { period: |id, _| if id == 0 { u64::MAX } else { 100 }, ..WELL };
    for (scene, seconds) in [(paused, 3), (paused, 30), (STARVING, 3), (WRONG_MTU, 2)] {
        let mut play = Play::new();
        for _ in 0..20 {
            assert_eq!(play.run(scene, seconds), []);
            assert_eq!(play.run(WELL, 3), []);
        }
    }
}

#[test]
fn the_leader_stays_if_its_links_are_not_what_stops_the_entries() {
    stays(Scene { is_stuck: true, ..WELL });
    stays(Scene { link: |from, to| PASSES.filter(|_| from != 2 && to != 2), ..WRONG_MTU });
    stays(Scene { link: |from, _| if from == 0 { Some(None) } else { PASSES }, ..WRONG_MTU });
}

#[test]
fn the_leader_stays_if_its_links_are_full_or_those_of_the_others_are_bad_too() {
    stays(Scene { round_trip: ms(900), ..WRONG_MTU });
    for scene in [STARVING, WRONG_MTU] {
        stays(Scene { link: |_, _| None, ..scene });
        stays(Scene { link: |from, _| (from != 0).then_some(None), ..scene });
        stays(Scene { link: |from, _| (from != 0).then_some(Some(ms(900))), ..scene });
    }
}

#[test]
fn a_member_that_is_unwilling_or_behind_makes_no_offer() {
    for scene in [STARVING, WRONG_MTU] {
        stays(Scene { follower: |own| own.is_willing = false, ..scene });
        stays(Scene { follower: |own| own.disk_wait_time = ms(600), ..scene });
        stays(Scene { follower: |own| own.applied = 6, ..scene });
    }
}

#[test]
fn trouble_that_follows_the_leadership_does_not_pass_it_around() {
    let busy = Scene { period: |id, leader| if id == leader { 400 } else { 100 }, ..WELL };
    let mut play = Play::new();
    assert_eq!(play.run(busy, 500).len(), 1);
    // The leader was healthy in between, so this problem does not count as inherited.
    assert_eq!(play.run(WELL, 10), []);
    assert_eq!(play.run(busy, 8).len(), 1);
}

#[test]
fn the_leadership_does_not_return_within_a_minute() {
    let mut play = Play::new();
    assert_eq!(play.run(STARVING, 8).len(), 1);
    assert_eq!(play.run(WELL, 10), []);
    let others_starve = Scene { period: |id, _| if id == 0 { 100 } else { 400 }, ..WELL };
    assert_eq!(play.run(others_starve, 40), []);
    assert_eq!(play.run(others_starve, 20).len(), 1);
}

#[test]
fn a_failed_transfer_is_repeated_once_a_minute() {
    let mut play = Play { transfers_work: false, ..Play::new() };
    assert_eq!(play.run(STARVING, 150).len(), 3);
}
