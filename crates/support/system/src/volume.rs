//! Determines how many of a volume's free blocks this process can use.
//!
//! ext4 reserves blocks for one user, usually root, and `statvfs` never reports these blocks as available. The kernel
//! also lets one group and processes with `CAP_SYS_RESOURCE` use them. If this module cannot confirm that the process
//! may use the reserved blocks, it treats them as unavailable.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use crate::cgroup::read_lossy;

const CAP_SYS_RESOURCE: u64 = 1 << 24;
/// ext4 reserves 2% of the device for internal use, up to this many blocks. These blocks are still reported as free.
const INTERNAL_BLOCKS_MAX: u64 = 4096;
/// Divisor for estimating ext4's internal blocks. It is below 50 because the reported size excludes the journal and
/// inodes.
const INTERNAL_BLOCKS_DIVISOR: u64 = 40;

/// For each device that holds a data directory or WAL, whether this process may use its reserved blocks.
static DEVICES: Mutex<BTreeMap<u64, bool>> = Mutex::new(BTreeMap::new());

/// The counts that `statvfs` reports.
#[derive(Debug, Clone, Copy)]
pub struct Blocks {
    /// `f_blocks`.
    pub total: u64,
    /// `f_bfree`.
    pub free: u64,
    /// `f_bavail`.
    pub available: u64,
}

impl Blocks {
    /// Returns the number of blocks that this process can use in `directory`, which must be on this volume.
    pub fn usable_in(self, directory: &Path) -> u64 {
        let with_reserve =
            self.free.saturating_sub(INTERNAL_BLOCKS_MAX.min(self.total / INTERNAL_BLOCKS_DIVISOR));
        if with_reserve > self.available && gets_reserve(directory) {
            with_reserve
        } else {
            self.available
        }
    }
}

fn gets_reserve(directory: &Path) -> bool {
    let Ok(device) = directory.metadata().map(|metadata| metadata.dev()) else { return false };
    let mut devices = DEVICES.lock().unwrap_or_else(PoisonError::into_inner);
    *devices.entry(device).or_insert_with(|| {
        let [mounts, status, uid_map] = ["mountinfo", "status", "uid_map"]
            .map(|name| read_lossy(&Path::new("/proc/self").join(name)).unwrap_or_default());
        ext4_options(&mounts, device)
            .is_some_and(|options| is_privileged(options, &status, &uid_map))
    })
}

fn ext4_options(mounts: &str, device: u64) -> Option<&str> {
    let major = (device >> 8) & 0xfff;
    let minor = (device & 0xff) | ((device >> 12) & 0xf_ff00);
    let name = format!("{major}:{minor}");
    let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some(name.as_str()))?;
    let mut fields = mount.split_once(" - ")?.1.split(' ');
    fields.next().filter(|kind| ["ext2", "ext3", "ext4"].contains(kind))?;
    fields.nth(1)
}

fn is_privileged(options: &str, status: &str, uid_map: &str) -> bool {
    // The root user of a user namespace has no privileges on the volume.
    if !uid_map.is_empty() && !uid_map.split_whitespace().eq(["0", "0", "4294967295"]) {
        return false;
    }
    let option = |name: &str| options.split(',').find_map(|option| option.strip_prefix(name));
    let field = |name: &str| {
        status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .unwrap_or_default()
            .split_whitespace()
    };
    let capabilities = field("CapEff:").next().and_then(|bits| u64::from_str_radix(bits, 16).ok());
    let group = option("resgid=").filter(|group| *group != "0");
    // The fourth ID is the file system UID or GID.
    field("Uid:").nth(3) == option("resuid=").or(Some("0"))
        || field("Gid:").skip(3).chain(field("Groups:")).any(|gid| Some(gid) == group)
        || capabilities.is_some_and(|bits| bits & CAP_SYS_RESOURCE != 0)
}

/// Formats a size as etcd does: in decimal units, with a fraction only below ten.
pub fn size_text(bytes: u64) -> String {
    let power = bytes.max(1).ilog(1000);
    let unit = ["B", "kB", "MB", "GB", "TB", "PB", "EB"][power as usize];
    let value = (bytes as f64 / 1000_u64.pow(power) as f64 * 10.0).round() / 10.0;
    format!("{value:.*} {unit}", usize::from(power > 0 && value < 10.0))
}

/// Formats a size in binary units, as quotas are usually given, with a fraction only below a hundred.
pub fn binary_size_text(bytes: u64) -> String {
    let exponent = bytes.max(1).ilog(1024).min(4);
    let unit = ["B", "KiB", "MiB", "GiB", "TiB"][exponent as usize];
    let value = bytes as f64 / 1024_u64.pow(exponent) as f64;
    format!("{value:.*} {unit}", usize::from(exponent > 0 && value < 100.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_size_uses_si_units() {
        for (bytes, text) in [
            (0, "0 B"),
            (999, "999 B"),
            (1000, "1.0 kB"),
            (36_864, "37 kB"),
            (7_544_832, "7.5 MB"),
            (5_000_000_000, "5.0 GB"),
        ] {
            assert_eq!(size_text(bytes), text);
        }
    }

    #[test]
    fn only_privileged_users_may_use_reserved_blocks() {
        const HOST: &str = "  0  0 4294967295\n";
        for (options, user, capabilities, uid_map, expected) in [
            ("rw", 0, "0", HOST, true),
            ("rw", 7, "0", HOST, false),
            ("rw", 7, "1000000", HOST, true),
            ("rw", 0, "1ffffffffff", "0 1000 1\n", false),
            ("rw,resuid=7", 0, "a80425fb", HOST, false),
            ("rw,resuid=7", 7, "0", HOST, true),
            ("rw,resgid=30", 7, "0", HOST, true),
            ("rw,resgid=0", 7, "0", HOST, false),
        ] {
            let status = format!(
                "Uid:\t1\t1\t1\t{user}\nGid:\t0\t0\t0\t0\nGroups:\t20 30\nCapEff:\t{capabilities}\n"
            );
            assert_eq!(is_privileged(options, &status, uid_map), expected, "{options} {status}");
        }
    }

    #[test]
    fn only_ext4_mounts_have_reserved_block_options() {
        let mounts = "1 0 259:300 / / rw shared:1 - ext4 /dev/a rw,resuid=7\n2 1 8:1 / /b rw - btrfs /dev/b rw\n";
        let options = [0x11_032c, 0x801, 0x802].map(|device| ext4_options(mounts, device));
        assert_eq!(options, [Some("rw,resuid=7"), None, None]);
    }
}
