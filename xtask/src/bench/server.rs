//! A server or cluster under test. It runs on loopback with fsync enabled, is monitored through `/proc`, and is stopped
//! by process ID.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

/// The startup timeout. Converting ten million keys from etcd's format takes minutes.
const START_LIMIT: Duration = Duration::from_secs(900);
/// The interval for polling a starting server.
const READY_POLL: Duration = Duration::from_millis(1);
/// The range to search for free ports.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// The clock tick rate for the times in `/proc/<pid>/stat`, which Linux fixes at 100 Hz for user space.
const TICKS_PER_SECOND: f64 = 100.0;

/// A running server or cluster, and its startup time.
pub(super) struct Server {
    members: Vec<Child>,
    configs: Vec<MemberConfig>,
    binary: PathBuf,
    /// The client `host:port` of each member, separated by commas.
    pub(super) endpoint: String,
    /// The time from starting the first process until every member has served a linearizable read.
    pub(super) ready_after: Duration,
}

/// A member's listen addresses and data directory.
struct MemberConfig {
    name: String,
    client: String,
    peer: String,
    data_dir: PathBuf,
    /// The certificate directory, if mutual TLS is enabled.
    certificates: Option<PathBuf>,
    /// The address that serves `/health` without TLS.
    health: String,
}

impl MemberConfig {
    /// Allocates free ports for `members` members. A single member uses `data_dir` itself as its data directory.
    fn all(
        members: usize,
        data_dir: &Path,
        certificates: Option<PathBuf>,
    ) -> Result<Vec<Self>, String> {
        let config = |number| {
            let name = format!("bench{number}");
            let client = free_port()?;
            let peer = free_port()?;
            let data_dir = if members == 1 { data_dir.to_owned() } else { data_dir.join(&name) };
            let [client, peer] = [client, peer].map(|port| format!("127.0.0.1:{port}"));
            let health = match certificates {
                Some(_) => format!("127.0.0.1:{}", free_port()?),
                None => client.clone(),
            };
            Ok(Self { name, client, peer, data_dir, certificates: certificates.clone(), health })
        };
        (0..members).map(config).collect()
    }

    fn url(&self, address: &str) -> String {
        format!("{}://{address}", if self.certificates.is_some() { "https" } else { "http" })
    }

    /// Returns the TLS flags that kubeadm would set.
    fn tls_flags(&self) -> Vec<String> {
        let Some(directory) = &self.certificates else { return Vec::new() };
        let mut flags = vec![format!("--listen-metrics-urls=http://{}", self.health)];
        for side in ["", "peer-"] {
            let files = [("cert", "member.crt"), ("key", "member.key"), ("trusted-ca", "ca.crt")];
            flags.extend(files.map(|(flag, file)| {
                format!("--{side}{flag}-file={}", directory.join(file).display())
            }));
            flags.push(format!("--{side}client-cert-auth"));
        }
        flags
    }

    fn log(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }

    fn start(&self, wrapper: &[String], binary: &Path, cluster: &str) -> Result<Child, String> {
        let directory = self.data_dir.parent().unwrap_or(&self.data_dir);
        let with_path = |error: std::io::Error| format!("{}: {error}", directory.display());
        std::fs::create_dir_all(directory).map_err(with_path)?;
        let file = File::create(self.log()).map_err(with_path)?;
        let mut command = Command::new(wrapper.first().map_or(binary.as_os_str(), OsStr::new));
        if let Some((_, arguments)) = wrapper.split_first() {
            command.args(arguments).arg(binary);
        }
        command
            .arg(format!("--name={}", self.name))
            .arg(format!("--data-dir={}", self.data_dir.display()))
            .arg(format!("--listen-client-urls={}", self.url(&self.client)))
            .arg(format!("--advertise-client-urls={}", self.url(&self.client)))
            .arg(format!("--listen-peer-urls={}", self.url(&self.peer)))
            .arg(format!("--initial-advertise-peer-urls={}", self.url(&self.peer)))
            .arg(format!("--initial-cluster={cluster}"))
            .args(self.tls_flags());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file);
        command.spawn().map_err(|error| format!("{}: {error}", binary.display()))
    }
}

impl Server {
    /// Starts `members` members with etcd's flags and otherwise default settings, and waits until all are serving. A
    /// wrapper command must `exec` the server, because the spawned process is the one that is measured and stopped.
    pub(super) fn start_wrapped(
        wrapper: &[String],
        binary: &Path,
        data_dir: &Path,
        members: usize,
        certificates: Option<PathBuf>,
    ) -> Result<Self, String> {
        let configs = MemberConfig::all(members, data_dir, certificates)?;
        let endpoints: Vec<&str> = configs.iter().map(|config| config.client.as_str()).collect();
        let endpoint = endpoints.join(",");
        let binary = binary.to_owned();
        let mut server =
            Self { members: Vec::new(), configs, binary, endpoint, ready_after: Duration::ZERO };
        let started = Instant::now();
        for config in &server.configs {
            server.members.push(config.start(wrapper, &server.binary, &server.cluster())?);
        }
        for (member, config) in server.members.iter_mut().zip(&server.configs) {
            while !is_healthy(&config.health) {
                let exit_status = member.try_wait().map_err(|error| error.to_string())?;
                if exit_status.is_some() || started.elapsed() > START_LIMIT {
                    let log = std::fs::read_to_string(config.log()).unwrap_or_default();
                    let last = log.lines().next_back().unwrap_or_default();
                    return Err(format!(
                        "{} did not become ready: {last}",
                        server.binary.display()
                    ));
                }
                std::thread::sleep(READY_POLL);
            }
        }
        server.ready_after = started.elapsed();
        Ok(server)
    }

    /// Returns the member list in the format of `--initial-cluster`.
    fn cluster(&self) -> String {
        let name = |config: &MemberConfig| format!("{}={}", config.name, config.url(&config.peer));
        self.configs.iter().map(name).collect::<Vec<_>>().join(",")
    }

    /// Returns the directory with the client certificates, if TLS is enabled.
    pub(super) fn certificates(&self) -> Option<&Path> {
        self.configs.first()?.certificates.as_deref()
    }

    /// Kills a member, and waits for it to exit.
    pub(super) fn kill_member(&mut self, number: usize) -> Result<(), String> {
        let member = &mut self.members[number];
        member.kill().and_then(|()| member.wait()).map_err(|error| error.to_string()).map(drop)
    }

    /// Restarts a stopped member, without waiting for it to become ready.
    pub(super) fn start_member(&mut self, number: usize) -> Result<(), String> {
        let member = self.configs[number].start(&[], &self.binary, &self.cluster())?;
        self.members[number] = member;
        Ok(())
    }

    /// Starts a second member of a single-member cluster, after `announce` has added its peer URL. Returns the member
    /// and its start time, without waiting for it to be ready.
    pub(super) fn start_new_member(
        &self,
        data_dir: &Path,
        announce: impl FnOnce(&str) -> Result<(), String>,
    ) -> Result<(Self, Instant), String> {
        let mut config = MemberConfig::all(1, data_dir, None)?.remove(0);
        "new".clone_into(&mut config.name);
        let peer = config.url(&config.peer);
        announce(&peer)?;
        let wrapper = ["env", "ETCD_INITIAL_CLUSTER_STATE=existing", "ETCD_QUOTA_BACKEND_BYTES=-1"];
        let cluster = format!("{},new={peer}", self.cluster());
        let started = Instant::now();
        let members = vec![config.start(&wrapper.map(str::to_owned), &self.binary, &cluster)?];
        let endpoint = config.client.clone();
        let binary = self.binary.clone();
        Ok((
            Self { members, configs: vec![config], binary, endpoint, ready_after: Duration::ZERO },
            started,
        ))
    }

    /// Whether a member's process has exited.
    pub(super) fn has_exited(&mut self, number: usize) -> Result<bool, String> {
        let exit_status = self.members[number].try_wait().map_err(|error| error.to_string())?;
        Ok(exit_status.is_some())
    }

    /// Returns the process IDs, in the order of the endpoints.
    pub(super) fn pids(&self) -> Vec<u32> {
        self.members.iter().map(Child::id).collect()
    }

    /// Returns the members' total CPU time (user and system) so far, in seconds.
    pub(super) fn cpu_seconds(&self) -> Result<f64, String> {
        self.pids().iter().map(|pid| cpu_seconds(&format!("/proc/{pid}/stat"))).sum()
    }

    /// Returns the number of bytes that the members have written to disk so far.
    pub(super) fn written_bytes(&self) -> Result<f64, String> {
        let written = |pid| {
            let counts = read(&format!("/proc/{pid}/io"))?;
            let bytes = counts
                .lines()
                .find_map(|line| line.strip_prefix("write_bytes: ")?.parse::<f64>().ok());
            bytes.ok_or_else(|| format!("/proc/{pid}/io has an unexpected format"))
        };
        self.pids().into_iter().map(written).sum()
    }

    /// Returns the members' total current or peak resident memory, in bytes.
    pub(super) fn memory(&self, kind: Memory) -> Result<f64, String> {
        self.pids().into_iter().map(|pid| memory(pid, kind)).sum()
    }

    /// Sends SIGTERM, and returns how long the server took to exit.
    pub(super) fn stop(self) -> Result<Duration, String> {
        self.signal("TERM")
    }

    /// Sends SIGKILL, and returns how long the server took to exit.
    pub(super) fn kill(self) -> Result<Duration, String> {
        self.signal("KILL")
    }

    fn signal(mut self, name: &str) -> Result<Duration, String> {
        let started = Instant::now();
        let pids: Vec<String> = self.pids().iter().map(u32::to_string).collect();
        let script = format!("kill -{name} {}", pids.join(" "));
        let sent = Command::new("sh").args(["-c", &script]).status();
        if !sent.is_ok_and(|status| status.success()) {
            return Err(format!("cannot send {name} to the server"));
        }
        for member in &mut self.members {
            member.wait().map_err(|error| error.to_string())?;
        }
        Ok(started.elapsed())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for member in &mut self.members {
            // These calls fail only if the process has already exited.
            let _ = member.kill();
            let _ = member.wait();
        }
    }
}

/// Selects current or peak resident memory.
#[derive(Clone, Copy)]
pub(super) enum Memory {
    Now,
    Peak,
}

/// Returns the current or peak resident memory of a process, in bytes.
pub(super) fn memory(pid: u32, kind: Memory) -> Result<f64, String> {
    let field = match kind {
        Memory::Now => "VmRSS:",
        Memory::Peak => "VmHWM:",
    };
    let status = read(&format!("/proc/{pid}/status"))?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix(field));
    let number = kibibytes.and_then(|rest| rest.split_whitespace().next()?.parse::<f64>().ok());
    number.map(|number| number * 1024.0).ok_or_else(|| format!("/proc/{pid}/status has no {field}"))
}

/// Whether a server answers `/health` with 200, which it does after a linearizable read.
fn is_healthy(endpoint: &str) -> bool {
    let probe = || -> std::io::Result<String> {
        let mut connection = TcpStream::connect(endpoint)?;
        connection.set_read_timeout(Some(START_LIMIT))?;
        let request =
            format!("GET /health HTTP/1.1\r\nHost: {endpoint}\r\nConnection: close\r\n\r\n");
        connection.write_all(request.as_bytes())?;
        let mut response = String::new();
        connection.read_to_string(&mut response)?;
        Ok(response)
    };
    probe().is_ok_and(|response| response.starts_with("HTTP/1.1 200 "))
}

/// Returns the CPU time (user and system) from a `stat` file, in seconds.
fn cpu_seconds(path: &str) -> Result<f64, String> {
    let stat = read(path)?;
    // The second field is the process name in parentheses, and may contain spaces.
    let fields = stat.rsplit_once(") ").map(|(_, rest)| rest.split(' ').collect::<Vec<_>>());
    let ticks = fields.and_then(|fields| {
        let at = |index: usize| fields.get(index - 2)?.parse::<f64>().ok();
        Some(at(13)? + at(14)?)
    });
    ticks
        .map(|ticks| ticks / TICKS_PER_SECOND)
        .ok_or_else(|| format!("{path} has an unexpected format"))
}

fn read(path: &str) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))
}

/// Returns a free port below Linux's ephemeral range, so that a killed member can restart on the same port. Another
/// process could still take it first, in which case startup reports an error.
pub(super) fn free_port() -> Result<u16, String> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let offset = (std::process::id() as u16).wrapping_mul(97);
    let mut candidates = PORTS.map(|_| {
        let next = NEXT.fetch_add(1, Ordering::Relaxed);
        PORTS.start + offset.wrapping_add(next) % (PORTS.end - PORTS.start)
    });
    candidates
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .ok_or_else(|| "no free port".to_owned())
}

/// Returns the disk usage of a directory's files, in bytes. It counts allocated blocks, so that sparse and preallocated
/// files are measured correctly. Files that are deleted concurrently are ignored.
pub(super) fn bytes_on_disk(directory: &Path) -> Result<f64, String> {
    use std::os::unix::fs::MetadataExt;
    let metadata = files(directory)?.into_iter().filter_map(|file| file.metadata().ok());
    Ok(metadata.map(|metadata| metadata.blocks()).sum::<u64>() as f64 * 512.0)
}

/// Lists all files in a directory, recursively.
fn files(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let mut pending = vec![directory.to_owned()];
    let mut files = Vec::new();
    while let Some(directory) = pending.pop() {
        let entries = std::fs::read_dir(&directory).map_err(|error| error.to_string())?;
        for entry in entries.map_while(Result::ok) {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                pending.push(entry.path());
            } else {
                files.push(entry.path());
            }
        }
    }
    Ok(files)
}

/// Flushes a directory's files and evicts them from the page cache. This uses `dd` on each file, because dropping the
/// whole cache would affect other processes.
pub(super) fn drop_page_cache(directory: &Path) -> Result<(), String> {
    for file in files(directory)? {
        let mut drop = Command::new("dd");
        drop.arg(format!("of={}", file.display()));
        drop.args(["oflag=nocache", "conv=notrunc,fdatasync", "count=0", "status=none"]);
        let status = drop.stdin(Stdio::null()).status().map_err(|error| format!("dd: {error}"))?;
        if !status.success() {
            return Err(format!("dd {}: {status}", file.display()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_seconds_is_monotonic() {
        let stat = "/proc/self/stat";
        let before = cpu_seconds(stat).unwrap();
        assert!(cpu_seconds(stat).unwrap() >= before);
    }

    #[test]
    fn only_http_200_is_healthy() {
        for (status, healthy) in [("200 OK", true), ("503 Service Unavailable", false)] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let endpoint = listener.local_addr().unwrap().to_string();
            let answering = std::thread::spawn(move || {
                let mut connection = listener.accept().unwrap().0;
                let mut request = [0; 512];
                assert!(connection.read(&mut request).unwrap() > 0);
                write!(connection, "HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").unwrap();
            });
            assert_eq!(is_healthy(&endpoint), healthy, "{status}");
            answering.join().unwrap();
        }
    }

    #[test]
    fn bytes_on_disk_excludes_sparse_regions() {
        let directory = tempfile::tempdir().unwrap();
        let inner = directory.path().join("inner");
        std::fs::create_dir(&inner).unwrap();
        std::fs::write(inner.join("full"), vec![1; 100_000]).unwrap();
        File::create(inner.join("sparse")).unwrap().set_len(10_000_000).unwrap();
        let bytes = bytes_on_disk(directory.path()).unwrap();
        assert!((100_000.0..200_000.0).contains(&bytes), "{bytes}");
    }
}
