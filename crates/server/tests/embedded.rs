//! Tests embedded members through the public API only.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use etched_server::{Config, ErrorKind, Handle, Listen, start, start_cluster};

/// Timeout for every cluster operation in these tests.
const PATIENCE: Duration = Duration::from_secs(60);

/// Returns the settings of the members `m0` to `m2`. These members retain only a few raft log entries.
fn cluster(directory: &Path) -> [Config; 3] {
    ["m0", "m1", "m2"].map(|name| Config {
        name: name.to_owned(),
        metrics: vec![Listen::plain("127.0.0.1:0")],
        network_threads: Some(1),
        snapshot_catch_up_entries: 5,
        checkpoint_log_bytes: 2_000,
        ..Config::in_directory(directory.join(name))
    })
}

/// Returns the whole response to an HTTP request, or an empty string if the server does not respond.
fn ask_at(address: &str, method: &str, path: &str, body: &str) -> String {
    let mut response = String::new();
    let Ok(mut stream) = TcpStream::connect(address) else { return response };
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    if stream.write_all(request.as_bytes()).is_ok() {
        let _ = stream.read_to_string(&mut response);
    }
    response
}

fn ask(member: &Handle, method: &str, path: &str, body: &str) -> String {
    ask_at(member.client_urls()[0].trim_start_matches("http://"), method, path, body)
}

fn put(member: &Handle, value: usize) {
    let body = format!(r#"{{"key":"a2V5","value":"{value:04}"}}"#);
    let response = ask(member, "POST", "/v3/kv/put", &body);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

/// Repeats a request until its response contains `part`.
fn wait_for(member: &Handle, (method, path, body): (&str, &str, &str), part: &str) -> String {
    let began = Instant::now();
    loop {
        let response = ask(member, method, path, body);
        if response.contains(part) {
            return response;
        }
        assert!(began.elapsed() < PATIENCE, "{path} has no {part}: {response}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

const READ: (&str, &str, &str) = ("POST", "/v3/kv/range", r#"{"key":"a2V5"}"#);

#[tokio::test]
async fn a_cluster_in_one_process_goes_on_after_a_restart_a_snapshot_and_a_removal() {
    let directory = tempfile::tempdir().expect("a folder");
    let members = start_cluster(cluster(directory.path()));
    let mut members = members.unwrap_or_else(|error| panic!("{error}"));
    for member in &members {
        member.ready().await.expect("a member");
        let health = ask_at(&member.config().metrics[0].place.to_string(), "GET", "/health", "");
        assert!(health.contains(r#""health":"true""#), "{health}");
    }
    for member in &members {
        // Every member advertises the ports that the system chose.
        wait_for(&members[0], ("POST", "/v3/cluster/member/list", ""), &member.client_urls()[0]);
    }
    let late = members.pop().expect("three members");
    let config = late.config().clone();
    let urls = late.client_urls().to_vec();
    drop(late);
    for value in 0..300 {
        put(&members[0], value);
    }
    // The drop has stopped the member, so its directory and its ports are free.
    let late = start(config).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(late.client_urls(), urls);
    let response = wait_for(&late, READ, "\"0299\"");
    let sent = |member: &Handle| {
        let metrics = ask(member, "GET", "/metrics", "");
        let is_sent = |line: &str| {
            line.starts_with("etcd_network_snapshot_send_success") && !line.ends_with(" 0")
        };
        metrics.lines().any(is_sent)
    };
    assert!(members.iter().any(sent), "the log was enough: the test shows nothing");
    put(&members[0], 300);
    wait_for(&late, READ, "\"0300\"");

    let id = response.split("\"member_id\":\"").nth(1).and_then(|rest| rest.split('"').next());
    let removal = format!(r#"{{"ID":"{}"}}"#, id.expect("an answer has a header"));
    wait_for(&members[0], ("POST", "/v3/cluster/member/remove", &removal), "members");
    tokio::time::timeout(PATIENCE, late.wait()).await.expect("it ends").expect("no failure");
    let error = late.ready().await.expect_err("it serves nobody any more");
    assert_eq!(error.kind(), ErrorKind::Cluster);
    drop((late, members));

    let again = start_cluster(cluster(directory.path()));
    let error = again.err().expect("the members would not find each other").to_string();
    assert!(
        error.contains("start it with the peer URLs that it was first started with"),
        "{error}"
    );
}

#[test]
fn members_of_a_cluster_need_names_of_their_own() {
    let directory = tempfile::tempdir().expect("a folder");
    let configs = ["a", "b"].map(|name| Config::in_directory(directory.path().join(name)));
    let error = start_cluster(configs).err().expect("both are called default").to_string();
    assert!(error.contains("default"), "{error}");
}

/// Runs `work` on another thread and returns its result, so that the test fails if `work` hangs.
fn in_time<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (done, result) = std::sync::mpsc::channel();
    std::thread::spawn(move || done.send(work()));
    result.recv_timeout(PATIENCE).expect("it ends")
}

#[test]
fn members_of_a_cluster_need_directories_of_their_own() {
    let directory = tempfile::tempdir().expect("a folder");
    let config =
        |name: &str| Config { name: name.into(), ..Config::in_directory(directory.path()) };
    let configs = ["a", "b"].map(config);
    let error = in_time(|| start_cluster(configs).err()).expect("one directory").to_string();
    assert!(error.contains("several members have the directory"), "{error}");
}

#[tokio::test]
async fn a_member_that_fails_says_why_and_can_be_started_again() {
    let directory = tempfile::tempdir().expect("a folder");
    let config = Config { log_segment_bytes: 64 << 10, ..Config::in_directory(directory.path()) };
    let log = config.paths().wal;
    let away = directory.path().join("away");
    let member = start(config.clone()).unwrap_or_else(|error| panic!("{error}"));
    member.ready().await.expect("a member");
    put(&member, 1);
    // Moving the directory prevents the WAL from creating its next segment.
    std::fs::rename(&log, &away).expect("moved");
    let large = format!(r#"{{"key":"bGFyZ2U=","value":"{}"}}"#, "A".repeat(100_000));
    let is_written = |_| ask(&member, "POST", "/v3/kv/put", &large).starts_with("HTTP/1.1 200");
    assert!(!(0..10).all(is_written), "the member goes on: the test shows nothing");
    let end = tokio::time::timeout(PATIENCE, member.wait()).await.expect("it ends");
    let error = end.expect_err("a failure");
    assert!(error.to_string().contains("No such file or directory"), "{error}");
    assert_eq!(member.ready().await.expect_err("the failure").to_string(), error.to_string());

    drop(member);
    std::fs::rename(&away, &log).expect("moved back");
    let again = in_time(|| start(config)).unwrap_or_else(|error| panic!("{error}"));
    again.ready().await.expect("a member");
    wait_for(&again, READ, "\"0001\"");
}

#[tokio::test]
async fn a_member_stops_at_once_although_its_clients_stay() {
    let directory = tempfile::tempdir().expect("a folder");
    let member = start(Config::in_directory(directory.path())).unwrap_or_else(|e| panic!("{e}"));
    member.ready().await.expect("a member");
    let mut watch = TcpStream::connect(&member.addresses()[0]).expect("a connection");
    let body = r#"{"create_request":{"key":"a2V5"}}"#;
    let length = body.len();
    let head = format!("POST /v3/watch HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n");
    watch.write_all((head + body).as_bytes()).expect("sent");
    let mut begun = [0; 15];
    watch.read_exact(&mut begun).expect("an answer");
    assert_eq!(&begun, b"HTTP/1.1 200 OK");
    let _idle = TcpStream::connect(&member.addresses()[0]).expect("a connection");

    let began = Instant::now();
    drop(member);
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
}

/// Whether a thread is still running. Linux briefly lists a thread after it was joined, with a flag that marks it as
/// exiting.
fn is_running(thread: &Path) -> bool {
    const PF_EXITING: u64 = 4;
    let Ok(stat) = std::fs::read_to_string(thread.join("stat")) else { return false };
    let flags = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(6));
    flags.and_then(|flags| flags.parse::<u64>().ok()).expect("a number") & PF_EXITING == 0
}

/// Returns the process's resource usage: threads, open files and bytes of memory.
fn possessions() -> [usize; 3] {
    let list = |directory: &str| std::fs::read_dir(directory).expect("Linux has it").flatten();
    let threads = list("/proc/self/task").filter(|thread| is_running(&thread.path())).count();
    let pages = std::fs::read_to_string("/proc/self/statm").expect("Linux has it");
    let pages = pages.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok());
    [threads, list("/proc/self/fd").count(), pages.expect("a number") * 4096]
}

/// Set `ETCHED_STARTS=1000` for a longer run.
#[test]
fn members_that_have_stopped_leave_nothing_in_their_process() {
    let Some(starts) = std::env::var("ETCHED_STARTS_HERE").ok().and_then(|n| n.parse().ok()) else {
        // Run in a separate process, because other tests start threads and open files. As with most programs, the soft
        // limit on open files of that process is below the hard limit.
        let program = std::env::current_exe().expect("this test");
        let test = "members_that_have_stopped_leave_nothing_in_their_process";
        let starts = std::env::var("ETCHED_STARTS").unwrap_or_else(|_| "40".to_owned());
        let script = format!("ulimit -Sn 400; exec \"$0\" --exact --nocapture {test}");
        let mut alone = Command::new("sh");
        alone.args(["-c", &script]).arg(program).env("ETCHED_STARTS_HERE", starts);
        assert!(alone.status().expect("a shell").success());
        return;
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    let mut times = Vec::new();
    let mut live = || {
        let directory = tempfile::tempdir().expect("a folder");
        let config = Config { unsafe_no_fsync: true, ..Config::in_directory(directory.path()) };
        let began = Instant::now();
        let member = start(config).unwrap_or_else(|error| panic!("{error}"));
        runtime.block_on(member.ready()).expect("a member");
        times.push(began.elapsed());
    };
    // Warm up first, because the first starts fill caches.
    (0..10).for_each(|_| live());
    let before = possessions();
    (0..starts).for_each(|_| live());
    let after = possessions();
    assert_eq!(after[..2], before[..2], "threads and open files");
    let grown = after[2].saturating_sub(before[2]);
    assert!(grown < (8 << 20) + starts * 1000, "{grown} bytes more after {starts} members");
    let limits = std::fs::read_to_string("/proc/self/limits").expect("Linux has it");
    let files = limits.lines().find(|line| line.starts_with("Max open files"));
    assert_eq!(files.and_then(|line| line.split_whitespace().nth(3)), Some("400"));
    times.sort();
    // Elections and retries have timers of a second or more.
    assert!(times[0] < Duration::from_millis(500), "a start waits for a timer: {:?}", times[0]);
    println!(
        "{starts} members: {grown} bytes, ready within {:?} to {:?}",
        times[0],
        times[times.len() / 2]
    );
}
