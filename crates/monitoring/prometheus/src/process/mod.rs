//! Reads the kernel's data about this process.

mod portable;

use crate::Family;

/// The number of clock ticks per second in `/proc/<pid>/stat`. The kernel's interface fixes this value.
const TICKS_PER_SECOND: f64 = 100.0;

/// The resource usage of this process. Values that cannot be read are 0.
#[derive(Debug, Default)]
pub struct Process {
    /// Resident memory in bytes.
    pub resident: f64,
    /// The number of open file descriptors.
    pub open_fds: f64,
    /// The limit on open file descriptors.
    pub max_fds: f64,
    cpu_seconds: f64,
    virtual_memory: f64,
    virtual_memory_max: f64,
    start_time: f64,
    /// Bytes received and sent in the network namespace of the process, as etcd's library counts them.
    network: (u64, u64),
}

impl Process {
    /// Reads the current values.
    pub fn observe() -> Self {
        if !cfg!(target_os = "linux") {
            return portable::observe();
        }
        let stat = read("/proc/self/stat");
        // The command name may contain spaces, so fields are counted from the parenthesis that ends the name.
        let fields: Vec<f64> = stat
            .rsplit_once(") ")
            .map(|(_, rest)| rest.split(' ').map(|field| field.parse().unwrap_or(0.0)).collect())
            .unwrap_or_default();
        let field = |number: usize| fields.get(number - 3).copied().unwrap_or_default();
        Self {
            resident: resident_bytes(&read("/proc/self/status")),
            open_fds: count_entries("/proc/self/fd"),
            max_fds: soft_limit("Max open files"),
            cpu_seconds: (field(14) + field(15)) / TICKS_PER_SECOND,
            virtual_memory: field(23),
            virtual_memory_max: soft_limit("Max address space"),
            start_time: boot_time() + field(22) / TICKS_PER_SECOND,
            network: network_bytes(),
        }
    }

    /// Appends the metrics whose names begin with `process_`.
    pub fn render(&self, text: &mut String) {
        let mut add = |name: &str, help, value: f64| {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            Family::new(text, name, kind, help).sample("", value);
        };
        add(
            "process_cpu_seconds_total",
            "CPU time that this process has used, in user and kernel mode.",
            self.cpu_seconds,
        );
        add("process_max_fds", "Limit on the open file descriptors of this process.", self.max_fds);
        add(
            "process_network_receive_bytes_total",
            "Bytes received in the network namespace of this process.",
            self.network.0 as f64,
        );
        add(
            "process_network_transmit_bytes_total",
            "Bytes sent in the network namespace of this process.",
            self.network.1 as f64,
        );
        add("process_open_fds", "File descriptors that this process has open.", self.open_fds);
        add(
            "process_resident_memory_bytes",
            "Physical memory that this process occupies (RSS).",
            self.resident,
        );
        add(
            "process_start_time_seconds",
            "Unix time at which this process started.",
            self.start_time,
        );
        add(
            "process_virtual_memory_bytes",
            "Size of the address space of this process.",
            self.virtual_memory,
        );
        add(
            "process_virtual_memory_max_bytes",
            "Limit on the address space of this process.",
            self.virtual_memory_max,
        );
    }
}

fn count_entries(directory: &str) -> f64 {
    std::fs::read_dir(directory).map_or(0.0, |entries| entries.count() as f64)
}

/// Returns the resident memory in bytes. `/proc/self/stat` is not used, because it counts pages, whose size varies.
fn resident_bytes(status: &str) -> f64 {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next());
    kilobytes.and_then(|number| number.parse().ok()).unwrap_or(0.0) * 1024.0
}

fn boot_time() -> f64 {
    read("/proc/stat")
        .lines()
        .find_map(|line| line.strip_prefix("btime "))
        .and_then(|seconds| seconds.parse().ok())
        .unwrap_or_default()
}

/// Returns a soft resource limit. Unlimited is reported as the largest number, as in etcd's library.
fn soft_limit(name: &str) -> f64 {
    let limits = read("/proc/self/limits");
    let soft = limits
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .and_then(|rest| rest.split_whitespace().next());
    match soft {
        Some("unlimited") => u64::MAX as f64,
        soft => soft.and_then(|soft| soft.parse().ok()).unwrap_or_default(),
    }
}

/// Bytes received and sent over IP. The file has a line of names and then a line of values.
fn network_bytes() -> (u64, u64) {
    let text = read("/proc/self/net/netstat");
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let names = lines.next().unwrap_or_default();
    let values = lines.next().unwrap_or_default();
    let value = |wanted: &str| {
        let mut pairs = names.split(' ').zip(values.split(' '));
        pairs
            .find(|(name, _)| *name == wanted)
            .and_then(|(_, value)| value.parse().ok())
            .unwrap_or(0)
    };
    (value("InOctets"), value("OutOctets"))
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_is_converted_to_bytes() {
        assert_eq!(resident_bytes("VmHWM:\t  128 kB\nVmRSS:\t  64 kB\n"), 65536.0);
        assert_eq!(resident_bytes(""), 0.0);
    }

    #[test]
    fn process_reports_memory_open_files_and_start_time() {
        let values = Process::observe();
        assert!(values.resident > 100_000.0);
        assert!(values.open_fds >= 1.0 && values.max_fds >= values.open_fds);
        assert!(values.start_time > 1_000_000_000.0);
        assert!(values.virtual_memory_max > values.resident);
    }
}
