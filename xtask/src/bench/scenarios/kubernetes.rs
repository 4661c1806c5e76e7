//! A Kubernetes-like write load on three members with mutual TLS, at three fixed rates and at full rate. The load is
//! defined in `kubernetes.go` in `compat-tests/bench/load`. Figures are totals over all members, unless their names
//! mention the leader.

use std::process::Command;

use super::super::load::Report;
use super::super::target::Bound::RatioAtMost;
use super::{Group, MEBIBYTE, Run, scenario, target};
use crate::tools;

pub(super) const GROUP: Group = Group {
    name: "kubernetes",
    many_clients: false,
    prepare,
    scenarios: &[scenario(
        "kubernetes",
        "3 members, mutual TLS: guarded writes of objects with prev_kv watches, at four rates",
        &[
            target("CPU per write at 100/s", RatioAtMost(0.5)),
            target("CPU per write at 500/s", RatioAtMost(0.5)),
            target("CPU per write at 2,000/s", RatioAtMost(0.5)),
            target("p99 at 500/s", RatioAtMost(0.5)),
            target("CPU per write at full rate", RatioAtMost(0.25)),
            target("peak memory at full rate", RatioAtMost(0.4)),
            target("leader's peers thread / all of etcd", RatioAtMost(1.0 / 40.0)),
        ],
        writes,
    )],
};

/// The same load, with the request pattern of Kubernetes 1.38.
pub(super) const WATCH_CACHE: Group = Group {
    name: "watch-cache",
    many_clients: false,
    prepare,
    scenarios: &[scenario(
        "watch-cache",
        "3 members, mutual TLS: watches without prev_kv, and consistent reads that wait for them",
        &[
            target("p50 of reads at 100/s", RatioAtMost(1.0)),
            target("p50 of reads at 500/s", RatioAtMost(1.0)),
        ],
        cached_reads,
    )],
};

/// The same load, with pods of the size that Kubernetes' own benchmarks use.
pub(super) const LARGE_PODS: Group = Group {
    name: "large-pods",
    many_clients: false,
    prepare: |run| prepare_with(run, LARGE_PODS_FLAG),
    scenarios: &[scenario(
        "large-pods",
        "3 members, mutual TLS: the Kubernetes workload with pods of 30 KB",
        &[
            target("CPU per write at 100/s", RatioAtMost(0.6)),
            target("CPU per write at 500/s", RatioAtMost(0.6)),
            target("p99 at 100/s", RatioAtMost(1.0)),
            target("p99 at 500/s", RatioAtMost(1.0)),
            target("peak memory at 100/s", RatioAtMost(1.0)),
            target("peak memory at 500/s", RatioAtMost(1.0)),
        ],
        large_pods,
    )],
};

const LARGE_PODS_FLAG: &str = " -pod-bytes=30000";
const MEMBERS: usize = 3;
const OBJECTS: u64 = 6000;
/// Each entry is a request rate (0 means unlimited), its label in figure names, and its duration as a fraction of
/// [`Scale::kubernetes_seconds`](super::Scale).
const RATES: [(u64, &str, f64); 4] =
    [(100, "100/s", 1.0), (500, "500/s", 1.0), (2000, "2,000/s", 0.5), (0, "full rate", 1.0)];
/// The number of clients at a fixed rate, and at full rate.
const PACED_CLIENTS: u64 = 99;
const FULL_RATE_CLIENTS: u64 = 60;
/// Enough clients to cause the long queues and large batches that occur when a server thread is saturated.
const QUEUED_CLIENTS: u64 = 600;
const LEADER_THREADS: [&str; 5] = ["peers", "network", "apply", "flusher", "log"];

fn prepare(run: &mut Run) -> Result<(), String> {
    prepare_with(run, "")
}

/// Creates the objects, and runs an unmeasured warm-up while the servers are still persisting them.
fn prepare_with(run: &mut Run, flags: &str) -> Result<(), String> {
    let mut generate = Command::new(&run.programs.load);
    generate.arg("certificates").arg(run.store.directory());
    tools::run(generate)?;
    run.store.use_tls();
    run.store.start_cluster(MEMBERS)?;
    run_load(run, PACED_CLIENTS, 500, 1.0, flags).map(drop)
}

fn writes(run: &mut Run) -> Result<(), String> {
    for (rate, name, share) in RATES {
        let clients = if rate == 0 { FULL_RATE_CLIENTS } else { PACED_CLIENTS };
        let report = run_load(run, clients, rate, run.scale.kubernetes_seconds as f64 * share, "")?;
        let part = report.last()?;
        let figures = [
            ("CPU per write", "us", part.micros_per_op(part.server_cpu_seconds)),
            ("p99", "ms", part.p99_milliseconds),
            ("p50", "ms", part.p50_milliseconds),
            ("p99 of events", "ms", report.value("p99 of events, ms")?),
            ("throughput", "1/s", part.per_second),
            ("peak memory", "MiB", part.memory_peak / MEBIBYTE),
        ];
        for (figure, unit, value) in figures {
            run.add(format!("{figure} at {name}"), unit, value);
        }
        if rate == 0 {
            add_leader(run, &report, "")?;
        }
    }
    let report = run_load(run, QUEUED_CLIENTS, 0, run.scale.kubernetes_seconds as f64, "")?;
    let part = report.last()?;
    let suffix = format!(", {QUEUED_CLIENTS} clients");
    run.add(
        format!("CPU per write at full rate{suffix}"),
        "us",
        part.micros_per_op(part.server_cpu_seconds),
    );
    add_leader(run, &report, &suffix)
}

fn cached_reads(run: &mut Run) -> Result<(), String> {
    let seconds = run.scale.kubernetes_seconds as f64;
    for rate in [100, 500] {
        let report = run_load(run, PACED_CLIENTS, rate, seconds, " -watch-cache")?;
        let part = report.last()?;
        let figures = [
            ("CPU per write", "us", part.micros_per_op(part.server_cpu_seconds)),
            ("p50 of reads", "ms", report.value("p50 of reads, ms")?),
            ("p99 of reads", "ms", report.value("p99 of reads, ms")?),
            ("peak memory", "MiB", part.memory_peak / MEBIBYTE),
        ];
        for (figure, unit, value) in figures {
            run.add(format!("{figure} at {rate}/s"), unit, value);
        }
    }
    Ok(())
}

fn large_pods(run: &mut Run) -> Result<(), String> {
    let seconds = run.scale.kubernetes_seconds as f64;
    for rate in [100, 500] {
        let report = run_load(run, PACED_CLIENTS, rate, seconds, LARGE_PODS_FLAG)?;
        let part = report.last()?;
        let cpu = part.micros_per_op(part.server_cpu_seconds);
        run.add(format!("CPU per write at {rate}/s"), "us", cpu);
        run.add(format!("p99 at {rate}/s"), "ms", part.p99_milliseconds);
        run.add(format!("peak memory at {rate}/s"), "MiB", part.memory_peak / MEBIBYTE);
    }
    Ok(())
}

/// Adds the leader's CPU time per write. etcd's threads have no fixed roles, so each etched thread is compared with
/// etcd's total.
fn add_leader(run: &mut Run, report: &Report, suffix: &str) -> Result<(), String> {
    let part = report.last()?;
    run.add(
        format!("leader's CPU per write at full rate{suffix}"),
        "us",
        part.micros_per_op(report.value("CPU seconds of the leader")?),
    );
    for thread in LEADER_THREADS {
        let seconds = match run.is_etcd {
            true => part.server_cpu_seconds,
            false => report.value(&format!("CPU seconds of the leader's thread {thread}"))?,
        };
        run.add(
            format!("leader's {thread} thread / all of etcd{suffix}"),
            "us",
            part.micros_per_op(seconds),
        );
    }
    Ok(())
}

/// Runs the load at one rate. Each rate visits the objects in a different order, so that it does not benefit from
/// caches warmed by the previous rate.
fn run_load(
    run: &Run,
    clients: u64,
    rate: u64,
    seconds: f64,
    flags: &str,
) -> Result<Report, String> {
    let connections = 3 * MEMBERS;
    let seed = rate as f64 * seconds;
    run.load(&format!(
        "kubernetes -clients={clients} -conns={connections} -keys={OBJECTS} -rate={rate} -seconds={seconds} -seed={seed:.0}{flags}"
    ))
}
