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
use super::super::target::Bound::{AtMost, RatioAtMostWhenFull};
use super::{Group, MEBIBYTE, Run, Scenario, target};

pub(super) const GROUP: Group = Group {
    name: "moving",
    many_clients: false,
    prepare,
    scenarios: &[Scenario {
        name: "moving",
        description: "migrate many keys from etcd to etched and back; save and restore a snapshot",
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
const POLL_INTERVAL: Duration = Duration::from_millis(2);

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
    let [snapshot, output] = ["saved", "made"].map(|name| run.store.directory().join(name));
    run.add("etcd's directory", "MiB", bytes_on_disk(&data)? / MEBIBYTE);
    if !run.is_etcd {
        let check = utility(run, &["migrate", "--check"], &[("--data-dir", &data)]);
        measure_tool(run, check, "look")?;
    }
    run.store.raise_quota();
    run.store.start()?;
    let server = run.store.server()?;
    let ready = server.ready_after;
    let peak = server.memory(Memory::Peak)?;
    run.add("start to ready", "s", ready.as_secs_f64());
    run.add("peak memory of the start", "MiB", peak / MEBIBYTE);
    run.check_key_count(run.scale.keys)?;
    save(run, &snapshot)?;
    run.store.stop()?;
    if !run.is_etcd {
        let paths = [("--data-dir", &*data), ("--out-dir", &output)];
        let rollback = utility(run, &["migrate", "--to", "etcd"], &paths);
        measure_tool(run, rollback, "way back")?;
        std::fs::remove_dir_all(&output)
            .map_err(|error| format!("{}: {error}", output.display()))?;
    }
    let mut restore = utility(run, &["snapshot", "restore"], &[("--data-dir", &output)]);
    restore.arg(&snapshot);
    measure_tool(run, restore, "restore")
}

/// Saves a snapshot of either server with etcdctl.
fn save(run: &mut Run, to: &Path) -> Result<(), String> {
    let mut client = Command::new(run.programs.servers[ETCD].with_file_name("etcdctl"));
    client.arg(format!("--endpoints={}", run.store.server()?.endpoint));
    client.args(["--command-timeout=1h", "snapshot", "save"]).arg(to);
    let (elapsed, _) = run_to_completion(client, &run.store.directory().join("tool.log"))?;
    run.add("save", "s", elapsed.as_secs_f64());
    let peak = run.store.server()?.memory(Memory::Peak)?;
    run.add("peak memory of the server after it", "MiB", peak / MEBIBYTE);
    Ok(())
}

/// Builds a command for the current server's utility: `etchedutl` or `etcdutl`.
fn utility(run: &Run, args: &[&str], paths: &[(&str, &Path)]) -> Command {
    let tools = ["etchedutl", "etcdutl"];
    let server = usize::from(run.is_etcd);
    let name = tools[usize::from(run.is_etcd)];
    let mut tool = Command::new(run.programs.servers[server].with_file_name(name));
    tool.args(args);
    for (flag, path) in paths {
        tool.arg(flag).arg(path);
    }
    tool
}

/// Runs a tool, and records its duration and peak memory.
fn measure_tool(run: &mut Run, tool: Command, description: &str) -> Result<(), String> {
    let (elapsed, peak) = run_to_completion(tool, &run.store.directory().join("tool.log"))?;
    run.add(description, "s", elapsed.as_secs_f64());
    run.add(format!("peak memory of the {description}"), "MiB", peak / MEBIBYTE);
    Ok(())
}

fn run_to_completion(mut tool: Command, log: &Path) -> Result<(Duration, f64), String> {
    let line = format!("{tool:?}");
    let with_command = |error: std::io::Error| format!("{line}: {error}");
    let file = File::create(log).map_err(with_command)?;
    let started = Instant::now();
    let mut child = tool
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(file)
        .spawn()
        .map_err(with_command)?;
    let mut peak = 0.0;
    loop {
        if let Some(status) = child.try_wait().map_err(with_command)? {
            let last = std::fs::read_to_string(log).unwrap_or_default();
            let last = last.lines().next_back().unwrap_or_default().to_owned();
            let elapsed = started.elapsed();
            return if status.success() {
                Ok((elapsed, peak))
            } else {
                Err(format!("{line}: {last}"))
            };
        }
        // A process that has just exited reports no memory.
        peak = memory(child.id(), Memory::Peak).unwrap_or(peak);
        std::thread::sleep(POLL_INTERVAL);
    }
}
