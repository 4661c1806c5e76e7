//! Parses a server's strace output, and checks the ordering that durability depends on.
//!
//! ```text
//! read of a request ──> fdatasync of the WAL begins ──> it completes ──> write of the response begins
//! ```
//! Requests and responses are identified by size and connection. In the traced load, each connection has one request in
//! flight, which is larger than anything else a client sends. A response is larger than HTTP/2's control frames.

use std::collections::BTreeMap;

/// A request carries a value of 256 bytes.
const REQUEST_BYTES_MIN: i64 = 200;
/// A Put response is at least 62 bytes. HTTP/2 control frames (settings, window updates, pings) are smaller, even when
/// batched: etcd writes two window updates and a ping in 47 bytes.
const RESPONSE_BYTES_MIN: i64 = 56;
/// Both servers keep their WAL files in a directory with this name.
const WAL_DIRECTORY: &str = "/wal/";

/// One system call, with the positions in the trace at which it began and ended.
#[derive(Clone, Debug, PartialEq)]
struct Call {
    name: String,
    /// The path or connection that strace shows for the first argument.
    file: String,
    began: usize,
    ended: usize,
    result: i64,
}

/// The calls of a trace, in the order they ended.
#[derive(Debug, Default)]
pub(super) struct Trace {
    calls: Vec<Call>,
}

impl Trace {
    /// Parses strace output in which each line starts with a thread ID. Skips other lines and unfinished calls.
    pub(super) fn parse(text: &str) -> Self {
        let mut trace = Self::default();
        let mut open: BTreeMap<&str, Call> = BTreeMap::new();
        for (position, line) in text.lines().enumerate() {
            let Some((thread, rest)) = line.split_once(' ') else { continue };
            let rest = rest.trim_start();
            if rest.starts_with("<... ") {
                let call = open.remove(thread);
                if let (Some(call), Some(result)) = (call, result(rest)) {
                    trace.calls.push(Call { ended: position, result, ..call });
                }
            } else if let Some(call) = parse_call_start(rest, position) {
                if rest.ends_with("<unfinished ...>") {
                    open.insert(thread, call);
                } else if let Some(result) = result(rest) {
                    trace.calls.push(Call { result, ..call });
                }
            }
        }
        trace
    }
}

/// Parses the start of a system call: its name, and the file that strace shows in angle brackets after the first
/// argument.
fn parse_call_start(line: &str, position: usize) -> Option<Call> {
    let (name, arguments) = line.split_once('(')?;
    // The description of a connection contains `->`, so look specifically for the `>` that ends the argument.
    let (_, file) = arguments.split_once('<')?;
    let end = file.find(">,").or_else(|| file.find(">)")).or_else(|| file.find("> <unf"))?;
    Some(Call {
        name: name.to_owned(),
        file: file[..end].to_owned(),
        began: position,
        ended: position,
        result: 0,
    })
}

fn result(line: &str) -> Option<i64> {
    let (_, result) = line.rsplit_once(") = ").or_else(|| line.rsplit_once(" = "))?;
    result.split_whitespace().next()?.parse().ok()
}

/// The result of checking a trace.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SyncReport {
    pub(super) responses: u64,
    /// Responses sent without a complete WAL fdatasync that began after the request was read.
    pub(super) unsafe_responses: u64,
    pub(super) log_syncs: u64,
    pub(super) all_syncs: u64,
}

/// Checks each response on the connections to an endpoint.
pub(super) fn check(trace: &Trace, endpoint: &str) -> SyncReport {
    let mut report = SyncReport::default();
    let local = format!("[{endpoint}->");
    let syncs: Vec<&Call> = trace.calls.iter().filter(|call| call.is_sync()).collect();
    let wal_syncs: Vec<&&Call> =
        syncs.iter().filter(|call| call.file.contains(WAL_DIRECTORY)).collect();
    // For each connection, the position at which its pending request was read.
    let mut waiting: BTreeMap<&str, usize> = BTreeMap::new();
    let mut calls: Vec<&Call> =
        trace.calls.iter().filter(|call| call.file.contains(&local)).collect();
    // A client may receive the response, and its next request may be read, before the write call returns.
    calls.sort_by_key(|call| if call.is_write() { call.began } else { call.ended });
    for call in calls {
        if call.is_read() && call.result >= REQUEST_BYTES_MIN {
            waiting.insert(&call.file, call.ended);
        } else if call.is_write() && call.result >= RESPONSE_BYTES_MIN {
            let Some(read) = waiting.remove(call.file.as_str()) else { continue };
            report.responses += 1;
            let safe = wal_syncs.iter().any(|sync| sync.began > read && sync.ended < call.began);
            report.unsafe_responses += u64::from(!safe);
        }
    }
    let first_request = trace.calls.iter().find(|call| call.file.contains(&local));
    let since = first_request.map_or(0, |call| call.began);
    let after = |calls: &mut dyn Iterator<Item = usize>| {
        calls.filter(|position| *position > since).count() as u64
    };
    report.log_syncs = after(&mut wal_syncs.iter().map(|call| call.began));
    report.all_syncs = after(&mut syncs.iter().map(|call| call.began));
    report
}

impl Call {
    fn is_sync(&self) -> bool {
        ["fdatasync", "fsync"].contains(&self.name.as_str()) && self.result == 0
    }

    fn is_read(&self) -> bool {
        ["read", "readv", "recvfrom", "recvmsg"].contains(&self.name.as_str())
    }

    fn is_write(&self) -> bool {
        ["write", "writev", "sendto", "sendmsg"].contains(&self.name.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDPOINT: &str = "127.0.0.1:2379";
    const READ: &str = "7 read(11<TCP:[127.0.0.1:2379->127.0.0.1:5000]>, \"\"..., 8192) = 340\n";
    const SYNC: &str = "8 fdatasync(5</data/member/wal/0.wal>) = 0\n";
    const RESPONSE: &str = "7 writev(11<TCP:[127.0.0.1:2379->127.0.0.1:5000]>, [{iov_base=\"\"..., iov_len=90}], 1) = 90\n";

    fn check_lines(lines: &[&str]) -> (u64, u64, u64) {
        let report = check(&Trace::parse(&lines.concat()), ENDPOINT);
        (report.responses, report.unsafe_responses, report.log_syncs)
    }

    #[test]
    fn response_after_completed_fdatasync_is_safe() {
        assert_eq!(check_lines(&[READ, SYNC, RESPONSE]), (1, 0, 1));
    }

    #[test]
    fn response_without_preceding_fdatasync_is_unsafe() {
        assert_eq!(check_lines(&[READ, RESPONSE, SYNC]), (1, 1, 1));
        assert_eq!(check_lines(&[SYNC, READ, RESPONSE]), (1, 1, 0));
    }

    #[test]
    fn early_or_unfinished_fdatasync_does_not_count() {
        let begins = "8 fdatasync(5</data/member/wal/0.wal> <unfinished ...>\n";
        let completes = "8 <... fdatasync resumed>) = 0\n";
        assert_eq!(check_lines(&[begins, READ, completes, RESPONSE]).1, 1);
        assert_eq!(check_lines(&[READ, begins, RESPONSE, completes]).1, 1);
        assert_eq!(check_lines(&[READ, begins, completes, RESPONSE]).1, 0);
    }

    #[test]
    fn fdatasync_of_other_file_does_not_count() {
        let other = "8 fdatasync(6</data/member/snap/db>) = 0\n";
        assert_eq!(check_lines(&[READ, other, RESPONSE]), (1, 1, 0));
    }

    #[test]
    fn failed_fdatasync_does_not_count() {
        let failed = "8 fdatasync(5</data/member/wal/0.wal>) = -1 EIO (Input/output error)\n";
        assert_eq!(check_lines(&[READ, failed, RESPONSE]).1, 1);
    }

    #[test]
    fn response_started_before_fdatasync_is_unsafe() {
        let begins =
            "7 write(11<TCP:[127.0.0.1:2379->127.0.0.1:5000]>, \"\"..., 90 <unfinished ...>\n";
        let ends = "7 <... write resumed>) = 90\n";
        assert_eq!(check_lines(&[READ, begins, SYNC, ends]), (1, 1, 1));
    }

    #[test]
    fn small_frames_and_other_connections_are_not_responses() {
        let small = RESPONSE.replace("= 90", "= 47");
        let peer = RESPONSE.replace("2379->", "9999->");
        assert_eq!(check_lines(&[READ, &small, &peer, SYNC, RESPONSE]), (1, 0, 1));
    }
}
