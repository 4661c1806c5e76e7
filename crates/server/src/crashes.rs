//! Remembers a member's crashes in the file `member/running`, for its metrics.
//!
//! The file exists from a member's first start to the orderly end of its process, so a process that finds it follows
//! a crash. It lists the Unix times of such starts. It is not synced, and I/O errors are ignored.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::SystemTime;

use etched_member::state::member::MemberState;
use etched_settings::Config;
use etched_wal::disk::{Disk, DiskFile as _, OpenMode};

/// Maximum number of crashes in the file. The oldest are dropped.
const CRASHES_MAX: usize = 100;
/// Maximum number of bytes that are read. The rest was not written by etched, and is ignored.
const FILE_BYTES_MAX: usize = 4096;

pub(crate) struct CrashRecord<D> {
    disk: D,
    path: PathBuf,
    /// Read once, because a restart within the process is no crash.
    times: OnceLock<Vec<u64>>,
}

impl<D: Disk> CrashRecord<D> {
    pub(crate) fn new(disk: D, config: &Config) -> Self {
        Self { disk, path: config.paths().member.join("running"), times: OnceLock::new() }
    }

    /// Called when the member has started, and so owns its directory.
    pub(crate) fn begin_run(&self, member: &MemberState) {
        let times = self.times.get_or_init(|| self.read());
        member.metrics.events.set_crashes(times.clone());
        let lines: Vec<_> = times.iter().map(u64::to_string).collect();
        let file = self.disk.open(&self.path, OpenMode::Create);
        let _ = file.and_then(|file| file.write_at(0, lines.join("\n").as_bytes()));
    }

    /// Called when the process ends in an orderly way. If the member never ran, the file is another process's.
    pub(crate) fn record_clean_stop(&self) {
        if self.times.get().is_some() {
            let _ = self.disk.remove(&self.path);
        }
    }

    fn read(&self) -> Vec<u64> {
        let Ok(file) = self.disk.open(&self.path, OpenMode::Read) else { return Vec::new() };
        let mut bytes = [0; FILE_BYTES_MAX];
        let length = file.read_at(0, &mut bytes).unwrap_or(0);
        let text = String::from_utf8_lossy(&bytes[..length]);
        let mut times: Vec<u64> = text.lines().filter_map(|line| line.parse().ok()).collect();
        times.push(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs());
        times.split_off(times.len().saturating_sub(CRASHES_MAX))
    }
}
