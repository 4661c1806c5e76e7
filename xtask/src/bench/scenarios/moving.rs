//! Migrates a large database: checks etcd's data directory, converts it, saves a snapshot, migrates back to etcd, and
//! restores the snapshot.
//!
//! ```text
//! etcd fills its directory ──> start on it ──> snapshot save ──> snapshot restore, by each server's own tool
//! etched only:  migrate --check before the start,  migrate --to etcd after the stop
//! ```
//! For etcd, the startup figure is a plain restart, since it has nothing to convert.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::super::ETCD;
use super::super::server::{Memory, bytes_on_disk, memory};
use super::super::store::Store;
use super::super::target::Want::{AtMost, RatioAtMostWhenFull};
use super::{Group, MEBIBYTE, Run, Scenario, target};

pub(super) const GROUP: Group = Group {
    name: "moving",
    many_clients: false,
    prepare,
    scenarios: &[Scenario {
        name: "moving",
        what: "many keys move from etcd to etched and back; snapshot and restore",
        // Run only one round, because this scenario takes minutes and leaves no data for another round.
        rounds: 1,
        targets: &[
            target("save", RatioAtMostWhenFull(1.0)),
            target("restore", RatioAtMostWhenFull(1.0)),
            target("peak memory of the look", AtMost(128.0)),
            target("peak memory of the way back", AtMost(128.0)),
            target("peak memory of the restore", RatioAtMostWhenFull(1.0)),
        ],
        run: moving,
    }],
};

/// The interval for polling a tool's memory. The kernel tracks the peak between polls.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// Both servers start from a data directory written by etcd. A million keys occupy 2 GB in that directory.
fn prepare(run: &mut Run) -> Result<(), String> {
    let mut etcd = Store::new(&run.programs.servers[ETCD], run.store.directory().join("etcd"))?;
    etcd.raise_quota();
    etcd.start()?;
    let fill =
        format!("fill -batch=100 -clients=20 -conns=4 -keys={} -value-size=1900", run.scale.keys);
    run.load_at(&etcd.server()?.endpoint, &fill)?;
    etcd.stop()?;
    std::fs::rename(etcd.data_dir(), run.store.data_dir()).map_err(|error| error.to_string())
}

fn moving(run: &mut Run) -> Result<(), String> {
    let data = run.store.data_dir();
    let [saved, made] = ["saved", "made"].map(|name| run.store.directory().join(name));
    run.add("etcd's directory", "MiB", bytes_on_disk(&data)? / MEBIBYTE);
    if !run.is_etcd {
        let look = own_tool(run, &["migrate", "--check"], &[("--data-dir", &data)]);
        watched(run, look, "look")?;
    }
    run.store.raise_quota();
    run.store.start()?;
    let server = run.store.server()?;
    let ready = server.ready_after;
    let peak = server.memory(Memory::Peak)?;
    run.add("start to ready", "s", ready.as_secs_f64());
    run.add("peak memory of the start", "MiB", peak / MEBIBYTE);
    run.holds_all(run.scale.keys)?;
    save(run, &saved)?;
    run.store.stop()?;
    if !run.is_etcd {
        let paths = [("--data-dir", &*data), ("--out-dir", &made)];
        let back = own_tool(run, &["migrate", "--to", "etcd"], &paths);
        watched(run, back, "way back")?;
        std::fs::remove_dir_all(&made).map_err(|error| format!("{}: {error}", made.display()))?;
    }
    let mut restore = own_tool(run, &["snapshot", "restore"], &[("--data-dir", &made)]);
    restore.arg(&saved);
    watched(run, restore, "restore")
}

/// Saves a snapshot of either server with etcdctl.
fn save(run: &mut Run, to: &Path) -> Result<(), String> {
    let mut client = Command::new(run.programs.servers[ETCD].with_file_name("etcdctl"));
    client.arg(format!("--endpoints={}", run.store.server()?.endpoint));
    client.args(["--command-timeout=1h", "snapshot", "save"]).arg(to);
    let (took, _) = finished(client, &run.store.directory().join("tool.log"))?;
    run.add("save", "s", took.as_secs_f64());
    let peak = run.store.server()?.memory(Memory::Peak)?;
    run.add("peak memory of the server after it", "MiB", peak / MEBIBYTE);
    Ok(())
}

/// Builds a command for the current server's utility: `etchedutl` or `etcdutl`.
fn own_tool(run: &Run, words: &[&str], paths: &[(&str, &Path)]) -> Command {
    let tools = ["etchedutl", "etcdutl"];
    let server = usize::from(run.is_etcd);
    let name = tools[usize::from(run.is_etcd)];
    let mut tool = Command::new(run.programs.servers[server].with_file_name(name));
    tool.args(words);
    for (flag, path) in paths {
        tool.arg(flag).arg(path);
    }
    tool
}

/// Runs a tool, and records its duration and peak memory.
fn watched(run: &mut Run, tool: Command, what: &str) -> Result<(), String> {
    let (took, peak) = finished(tool, &run.store.directory().join("tool.log"))?;
    run.add(what, "s", took.as_secs_f64());
    run.add(format!("peak memory of the {what}"), "MiB", peak / MEBIBYTE);
    Ok(())
}

fn finished(mut tool: Command, log: &Path) -> Result<(Duration, f64), String> {
    let line = format!("{tool:?}");
    let said = |error: std::io::Error| format!("{line}: {error}");
    let file = File::create(log).map_err(said)?;
    let began = Instant::now();
    let mut running =
        tool.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file).spawn().map_err(said)?;
    let mut peak = 0.0;
    loop {
        if let Some(status) = running.try_wait().map_err(said)? {
            let last = std::fs::read_to_string(log).unwrap_or_default();
            let last = last.lines().next_back().unwrap_or_default().to_owned();
            let took = began.elapsed();
            return if status.success() {
                Ok((took, peak))
            } else {
                Err(format!("{line}: {last}"))
            };
        }
        // A process that has just exited reports no memory.
        peak = memory(running.id(), Memory::Peak).unwrap_or(peak);
        std::thread::sleep(LOOK_EVERY);
    }
}
