//! Measures leader failover as seen by eight clients connected to the followers. Each client writes in a loop, without
//! retries.

use super::super::target::Bound::AtMost;
use super::super::target::Target;
use super::{Group, Run, scenario, target};

pub(super) const GROUP: Group = Group {
    name: "leader-loss",
    many_clients: false,
    prepare: |run| run.store.start_cluster(3),
    scenarios: &[
        scenario(
            "failover",
            "3 members, election timeout 1 s: the leader is lost",
            TARGETS,
            |run| lose_leaders(run, 3, 1000),
        ),
        scenario("failover-slow", "3 members, election timeout 5 s", TARGETS, |run| {
            lose_leaders(run, 3, 5000)
        }),
        scenario("failover-5", "5 members, election timeout 1 s", TARGETS, |run| {
            lose_leaders(run, 5, 1000)
        }),
        scenario("failover-5-slow", "5 members, election timeout 5 s", TARGETS, |run| {
            lose_leaders(run, 5, 5000)
        }),
    ],
};

const TARGETS: &[Target] = &[
    target("errors", AtMost(0.0)),
    target("longest wait of a kill", AtMost(0.1)),
    target("longest wait of a stop", AtMost(0.1)),
    target("answers after the election", AtMost(0.1)),
];

/// Measures three failovers: the leader is killed, frozen, and stopped with SIGTERM.
fn lose_leaders(run: &mut Run, members: usize, election_ms: u32) -> Result<(), String> {
    let timeout = ["env".to_owned(), format!("ETCD_ELECTION_TIMEOUT={election_ms}")];
    run.store.reset_and_start(&timeout, members)?;
    for fault in ["kill", "freeze", "stop"] {
        let leader = run.load("leader")?.value("place")? as usize;
        let report = run.load(&format!("{fault} -clients=8"))?;
        run.add(format!("errors of a {fault}"), "", report.value("errors")?);
        run.add(format!("longest wait of a {fault}"), "s", report.value("longest seconds")?);
        if fault == "freeze" {
            run.add("answers after the election", "s", report.value("seconds after the election")?);
        }
        let server = run.store.server_mut()?;
        server.kill_member(leader)?;
        server.start_member(leader)?;
        let endpoint = server.endpoint.split(',').nth(leader).unwrap_or_default().to_owned();
        run.load_at(&endpoint, "arrive -keys=1 -clients=1 -conns=1")?;
    }
    Ok(())
}
