//! Reads the kernel's data about this process, for `/metrics` and `/debug/vars`.

mod portable;

use etched_metrics::{CounterValues, GaugeValues};

/// Clock ticks of `/proc/<pid>/stat` in a second; fixed by the kernel's interface.
const TICKS_PER_SECOND: f64 = 100.0;

/// Fills in the values of this process. Values that cannot be read stay 0.
pub(super) fn observe(values: &mut GaugeValues, totals: &mut CounterValues) {
    if !cfg!(target_os = "linux") {
        return portable::observe(values, totals);
    }
    let stat = read("/proc/self/stat");
    // The name of the command may have spaces, so fields are counted after its closing bracket.
    let fields: Vec<f64> = stat
        .rsplit_once(") ")
        .map(|(_, rest)| rest.split(' ').map(|field| field.parse().unwrap_or(0.0)).collect())
        .unwrap_or_default();
    let field = |number: usize| fields.get(number - 3).copied().unwrap_or_default();
    totals.cpu_seconds = (field(14) + field(15)) / TICKS_PER_SECOND;
    values.virtual_memory = field(23);
    values.resident = resident(&read("/proc/self/status"));
    values.start_time = boot_time() + field(22) / TICKS_PER_SECOND;
    values.open_fds =
        std::fs::read_dir("/proc/self/fd").map_or(0.0, |entries| entries.count() as f64);
    values.fd_used = values.open_fds;
    values.max_fds = limit("Max open files");
    values.virtual_memory_max = limit("Max address space");
    (totals.network_received, totals.network_sent) = network();
    values.fd_limit = values.max_fds;
}

/// The metrics of a process without a member: name, help, type and value.
pub fn metrics() -> [(&'static str, &'static str, &'static str, f64); 5] {
    let (mut values, mut totals) = (GaugeValues::default(), CounterValues::default());
    observe(&mut values, &mut totals);
    [
        (
            "process_cpu_seconds_total",
            "Total user and system CPU time spent in seconds.",
            "counter",
            totals.cpu_seconds,
        ),
        ("process_max_fds", "Maximum number of open file descriptors.", "gauge", values.max_fds),
        ("process_open_fds", "Number of open file descriptors.", "gauge", values.open_fds),
        (
            "process_resident_memory_bytes",
            "Resident memory size in bytes.",
            "gauge",
            values.resident,
        ),
        (
            "process_start_time_seconds",
            "Start time of the process since unix epoch in seconds.",
            "gauge",
            values.start_time,
        ),
    ]
}

/// Bytes in memory. `/proc/self/stat` counts them in pages, which have several sizes.
fn resident(status: &str) -> f64 {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.split_whitespace().next());
    kilobytes.and_then(|number| number.parse().ok()).unwrap_or(0.0) * 1024.0
}

/// The body of `/debug/vars`: Go's expvar layout, one key a line.
pub(super) fn vars() -> String {
    let command: Vec<String> = std::env::args().collect();
    let command = serde_json::to_string(&command).expect("strings always serialize");
    let mut values = GaugeValues::default();
    observe(&mut values, &mut CounterValues::default());
    format!(
        "{{\n\"cmdline\": {command},\n\"file_descriptor_limit\": {},\n\"memstats\": {{\"Sys\":{}}}\n}}\n",
        values.max_fds, values.resident
    )
}

fn boot_time() -> f64 {
    read("/proc/stat")
        .lines()
        .find_map(|line| line.strip_prefix("btime "))
        .and_then(|seconds| seconds.parse().ok())
        .unwrap_or_default()
}

/// A soft limit. No limit is the largest number, as in etcd's library.
fn limit(name: &str) -> f64 {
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
fn network() -> (u64, u64) {
    let text = read("/proc/self/net/netstat");
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("IpExt: "));
    let (names, values) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
    let value = |wanted: &str| {
        let mut both = names.split(' ').zip(values.split(' '));
        both.find(|(name, _)| *name == wanted)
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
    fn memory_is_counted_in_bytes_whatever_the_size_of_a_page() {
        assert_eq!(resident("VmHWM:\t  128 kB\nVmRSS:\t  64 kB\n"), 65536.0);
        assert_eq!(resident(""), 0.0);
    }

    #[test]
    fn this_process_has_memory_files_and_a_start() {
        let (mut values, mut totals) = (GaugeValues::default(), CounterValues::default());
        observe(&mut values, &mut totals);
        assert!(values.resident > 100_000.0);
        assert!(values.open_fds >= 1.0 && values.max_fds >= values.open_fds);
        assert!(values.start_time > 1_000_000_000.0);
        assert!(values.virtual_memory_max > values.resident);
    }
}
