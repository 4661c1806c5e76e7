//! Reads the memory limit of this process from cgroup v1 or v2.
//!
//! `/proc/self/cgroup` names the cgroup, and `/proc/self/mountinfo` locates its directory. The limits of all visible
//! ancestors apply too. cgroup v1 also reports the limit of hidden ancestors in `memory.stat`. A system without these
//! files has no limit.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// cgroup v1 represents "no limit" as a number close to the maximum.
const NO_LIMIT: u64 = 1 << 60;

/// The lowest limit in bytes. `root` is the root of the file system.
pub(crate) fn memory_limit(root: &Path) -> Option<usize> {
    let groups = read_to_string(root.join("proc/self/cgroup")).ok()?;
    let mounts = read_lossy(&root.join("proc/self/mountinfo")).ok()?;
    let limits = mounts.lines().filter_map(Mount::parse).filter_map(|mount| {
        let top = root.join(mount.point.strip_prefix("/").ok()?);
        // A container often sees only its own cgroup, whose path may not start with the mount's root. In that case, use
        // the top of the mount.
        let relative = mount.group_in(&groups)?.strip_prefix(&mount.root).unwrap_or(Path::new(""));
        relative.ancestors().filter_map(|group| mount.limit_in(&top.join(group))).min()
    });
    limits.min().and_then(|bytes| usize::try_from(bytes).ok())
}

/// Reads a kernel file that contains paths. Mount point names need not be valid UTF-8.
pub(crate) fn read_lossy(path: &Path) -> std::io::Result<String> {
    Ok(String::from_utf8_lossy(&std::fs::read(path)?).into_owned())
}

/// A mounted cgroup hierarchy that may limit memory.
struct Mount {
    is_version_2: bool,
    /// The cgroup that is mounted at the mount point.
    root: PathBuf,
    point: PathBuf,
}

impl Mount {
    fn parse(line: &str) -> Option<Self> {
        let (mount_fields, kind) = line.split_once(" - ")?;
        let mut kind = kind.split(' ');
        let is_version_2 = match (kind.next()?, kind.nth(1)?) {
            ("cgroup2", _) => true,
            ("cgroup", options) if has_memory(options) => false,
            _ => return None,
        };
        let mut paths = mount_fields.split(' ').skip(3).map(unescape);
        Some(Self { is_version_2, root: paths.next()?, point: paths.next()? })
    }

    /// Returns this process's cgroup in this hierarchy.
    fn group_in<'a>(&self, groups: &'a str) -> Option<&'a Path> {
        groups.lines().find_map(|line| {
            let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
            let is_match =
                if self.is_version_2 { controllers.is_empty() } else { has_memory(controllers) };
            is_match.then_some(Path::new(group))
        })
    }

    /// Returns the limit of one cgroup. `memory.high` counts as a limit, because the kernel throttles the process above
    /// it.
    fn limit_in(&self, directory: &Path) -> Option<u64> {
        let files: &[&str] = match self.is_version_2 {
            true => &["memory.max", "memory.high"],
            false => &["memory.limit_in_bytes"],
        };
        let read = |file| read_to_string(directory.join(file)).ok()?.trim().parse::<u64>().ok();
        let limits = files.iter().filter_map(read).chain(inherited_limit(directory));
        limits.filter(|bytes| *bytes < NO_LIMIT).min()
    }
}

/// Returns the lowest limit of a v1 cgroup and its ancestors.
fn inherited_limit(directory: &Path) -> Option<u64> {
    let stat = read_to_string(directory.join("memory.stat")).ok()?;
    stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok())
}

fn has_memory(list: &str) -> bool {
    list.split(',').any(|name| name == "memory")
}

/// Decodes a path from `mountinfo`, in which the kernel writes spaces and backslashes as octal escapes.
fn unescape(path: &str) -> PathBuf {
    path.replace("\\040", " ").replace("\\134", "\\").into()
}

#[cfg(test)]
pub(crate) mod tests {
    use tempfile::TempDir;

    use super::*;

    const MOUNT_2: &str = "30 24 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw\n";

    fn system(groups: &str, mounts: &str, limits: &[(&str, &str)]) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        let write = |path: PathBuf, text: &str| {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        };
        write(root.path().join("proc/self/cgroup"), groups);
        write(root.path().join("proc/self/mountinfo"), mounts);
        for (file, text) in limits {
            write(root.path().join("sys/fs/cgroup").join(file), text);
        }
        root
    }

    /// Simulates a container with its own cgroup namespace.
    pub(crate) fn version_2(limit: &str) -> TempDir {
        system("0::/", MOUNT_2, &[("memory.max", limit)])
    }

    #[test]
    fn cgroup_v2_uses_the_lowest_limit_of_all_ancestors() {
        let limits =
            [("a/b/memory.max", "max"), ("a/b/memory.high", "900"), ("a/memory.max", "700")];
        assert_eq!(memory_limit(system("0::/a/b", MOUNT_2, &limits).path()), Some(700));
        assert_eq!(memory_limit(system("0::/a/b", MOUNT_2, &limits[..2]).path()), Some(900));
        assert_eq!(memory_limit(system("0::/c", MOUNT_2, &limits).path()), None);
    }

    #[test]
    fn cgroup_v1_limit_is_found_on_a_host_and_in_a_container() {
        let groups = "5:cpu,cpuacct:/other\n4:memory:/pods/one\n0::/";
        let mount =
            |root| format!("35 30 0:31 {root} /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory");
        let unlimited = ("memory/memory.limit_in_bytes", "9223372036854771712");
        let host = [unlimited, ("memory/pods/one/memory.limit_in_bytes", "500")];
        assert_eq!(memory_limit(system(groups, &mount("/"), &host).path()), Some(500));
        assert_eq!(memory_limit(system(groups, &mount("/"), &[unlimited]).path()), None);
        let container = [("memory/memory.limit_in_bytes", "300")];
        assert_eq!(memory_limit(system(groups, &mount("/pods/one"), &container).path()), Some(300));
    }

    #[test]
    fn cgroup_v1_limit_of_a_hidden_parent_applies() {
        let mount = "35 30 0:31 /task/app /sys/fs/cgroup rw - cgroup cgroup rw,memory";
        let unlimited = "9223372036854771712";
        for (inherited, expected) in [("400", Some(400)), (unlimited, None)] {
            let stat = format!("hierarchical_memsw_limit 9\nhierarchical_memory_limit {inherited}");
            let files = [("memory.limit_in_bytes", unlimited), ("memory.stat", &stat)];
            assert_eq!(memory_limit(system("4:memory:/task/app", mount, &files).path()), expected);
        }
    }

    #[test]
    fn non_utf8_mount_point_does_not_hide_the_limit() {
        let root = version_2("700");
        let mounts = [MOUNT_2.as_bytes(), b"31 24 8:1 / /caf\xe9 rw - ext4 /dev/a rw\n"].concat();
        std::fs::write(root.path().join("proc/self/mountinfo"), mounts).unwrap();
        assert_eq!(memory_limit(root.path()), Some(700));
    }

    #[test]
    fn system_without_cgroups_has_no_limit() {
        assert_eq!(memory_limit(tempfile::tempdir().unwrap().path()), None);
    }
}
