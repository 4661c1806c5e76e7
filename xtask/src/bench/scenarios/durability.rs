//! Verifies durability by tracing the server's system calls under a small load of puts.

use std::process::Command;

use super::super::strace::{Trace, check};
use super::super::target::Bound::{AtMost, RatioAtMost};
use super::{Group, Run, Scenario, target};

pub(super) const GROUP: Group = Group {
    name: "durability",
    many_clients: false,
    prepare: |_| Ok(()),
    scenarios: &[Scenario {
        name: "durability",
        description: "strace: a WAL fdatasync completes before each response, 20 clients",
        rounds: 1,
        targets: &[
            target("answers without an fdatasync", AtMost(0.0)),
            target("fdatasyncs of the log per op", RatioAtMost(1.0)),
        ],
        run: durability,
    }],
};

/// Each client uses its own connection, so a request, its fdatasync and its response appear in order on that
/// connection. Writes are still batched across connections.
const CLIENTS: u64 = 20;
const PUTS: u64 = 1000;
const SYSTEM_CALLS: &str =
    "trace=read,readv,recvfrom,recvmsg,write,writev,sendto,sendmsg,fdatasync,fsync";

fn durability(run: &mut Run) -> Result<(), String> {
    let probe = Command::new("strace").arg("--version").output();
    if !probe.is_ok_and(|output| output.status.success()) {
        return Err("this scenario requires strace: `apt-get install strace`".to_owned());
    }
    let file = run.store.directory().join("trace");
    let output = format!("--output={}", file.display());
    // Run strace as a grandchild, so that the spawned process is the server itself.
    let args =
        ["strace", "--daemonize=grandchild", "-f", "-yy", "-s", "0", "-e", SYSTEM_CALLS, &output];
    run.store.start_wrapped(&args.map(str::to_owned))?;
    run.load(&format!("put -clients={CLIENTS} -conns={CLIENTS} -total={PUTS} -keys=1000"))?;
    let endpoint = run.store.server()?.endpoint.clone();
    run.store.stop()?;
    let text = std::fs::read(&file).map_err(|error| format!("{}: {error}", file.display()))?;
    let trace = Trace::parse(&String::from_utf8_lossy(&text));
    let report = check(&trace, &endpoint);
    if report.responses < PUTS {
        return Err(format!("the trace contains only {} of {PUTS} responses", report.responses));
    }
    let responses = report.responses as f64;
    run.add("answers", "", responses);
    run.add("answers without an fdatasync", "", report.unsafe_responses as f64);
    run.add("fdatasyncs of the log per op", "", report.log_syncs as f64 / responses);
    run.add("all fdatasyncs and fsyncs per op", "", report.all_syncs as f64 / responses);
    Ok(())
}
