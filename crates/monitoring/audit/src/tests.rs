//! Tests of the lines logged for calls and leases, and of output failures. `compat-tests/console/audit_test.go` tests
//! with real clients.

use std::sync::mpsc;

use etched_proto::etcdserverpb as pb;
use etched_proto::schema::Schema;
use prost::Message as _;
use serde_json::{Value, json};

use super::*;

const PUT: &str = "etcdserverpb.KV/Put";
const DONE: Outcome<'static> = Outcome::Done(&EMPTY);
static EMPTY: Bytes = Bytes::new();

/// An output that sends each write to the test, which can decide whether it succeeds.
struct Output(mpsc::Sender<Vec<u8>>, Option<mpsc::Receiver<bool>>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.1.as_ref().is_some_and(|write_results| write_results.recv() == Ok(false)) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.0.send(bytes.to_vec()).map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn start(write_results: Option<mpsc::Receiver<bool>>) -> (Audit, mpsc::Receiver<Vec<u8>>) {
    let (sender, written) = mpsc::channel();
    let audit =
        Audit::start("m", vec![b"/leases/".to_vec()], Box::new(Output(sender, write_results)));
    (audit.expect("the thread starts"), written)
}

/// Closes the audit log and returns all its lines.
fn lines((audit, written): (Audit, mpsc::Receiver<Vec<u8>>)) -> Vec<Value> {
    drop(audit);
    let text =
        String::from_utf8(written.iter().flatten().collect()).expect("the text is valid UTF-8");
    let lines = text.lines().filter(|line| !line.is_empty());
    lines.map(|line| serde_json::from_str(line).expect("the line is valid JSON")).collect()
}

fn put(audit: &Audit, key: &[u8], outcome: Outcome<'_>) {
    let put = pb::PutRequest { key: key.to_vec().into(), ..Default::default() };
    audit.on_call_end(&Origin::default(), PUT, Some(&put.encode_to_vec().into()), outcome);
}

#[test]
fn keys_are_escaped_and_truncated_to_one_field() {
    let log = start(None);
    put(&log.0, b"a\n\"\\x41\xff\0\xe2\x80\xa8\xc3\xa9", DONE);
    put(&log.0, &[b'k'; 5000], DONE);
    let lines = lines(log);
    assert_eq!(lines[0]["keys"][0]["key"], r#"a\x0a"\x5cx41\xff\x00\xe2\x80\xa8é"#);
    assert_eq!(lines[1]["keys"][0]["key"], "k".repeat(4096) + r"\...");
}

#[test]
fn successful_calls_within_an_excluded_prefix_are_not_logged() {
    let log = start(None);
    for end in ["", "/leases/z", "/leases0", "/leases00", "/m", "\0"] {
        let key = "/leases/a".into();
        let range_end = end.into();
        let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false }.encode_to_vec();
        log.0.on_call_end(
            &Origin::default(),
            "etcdserverpb.KV/DeleteRange",
            Some(&request.into()),
            DONE,
        );
    }
    put(&log.0, b"/leases/a", Outcome::Refused("no"));
    let ends: Value = lines(log).iter().map(|line| line["keys"][0]["range_end"].clone()).collect();
    assert_eq!(ends, json!(["/leases00", "/m", r"\x00", null]));
}

#[test]
fn keys_of_an_ended_lease_are_split_across_log_lines() {
    let log = start(None);
    let keys = (0..=LINE_KEYS_MAX).map(|number| number.to_string().into()).collect();
    let notice = Notice::LeaseRevoked { id: 1, user: String::new(), keys };
    let own = 7 << 48;
    let other = 8 << 48;
    log.0.on_expiry_proposed(own + 1);
    for request in [other + 1, own + 1, own + 2] {
        log.0.on_applied(MemberId::new(7).unwrap(), request, &notice, 5);
    }
    let summarize = |line: &Value| json!([line["call"], line["keys"].as_array().map(Vec::len)]);
    let expected =
        json!([["LeaseExpired", 500], ["LeaseExpired", 1], ["LeaseEnded", 500], ["LeaseEnded", 1]]);
    assert_eq!(lines(log).iter().map(summarize).collect::<Value>(), expected);
}

#[test]
fn hanging_or_failing_output_does_not_block_and_counts_dropped_lines() {
    let (write_results, results) = mpsc::channel();
    let (audit, written) = start(Some(results));
    let total = 3 * queue::WAITING_BYTES_MAX / 4000;
    (0..total).for_each(|_| put(&audit, &[b'k'; 4000], DONE));
    let full = audit.counts().dropped;
    assert!(full > 0);
    write_results.send(false).expect("the output is still open");
    drop(write_results);
    let mut seen = 0;
    let mut dropped = 0;
    while seen + dropped < total as u64 {
        let part = String::from_utf8(written.recv().expect("the audit thread writes more lines"))
            .expect("the text is valid UTF-8");
        for line in part.lines().filter(|line| !line.is_empty()) {
            match serde_json::from_str::<Value>(line).expect("the line is valid JSON")["dropped"]
                .as_u64()
            {
                Some(count) => dropped += count,
                None => seen += 1,
            }
        }
    }
    audit.flush();
    assert!(dropped > full, "the failed write counts too");
    assert_eq!(audit.counts(), Counts { written: seen, dropped });
}

#[test]
fn every_method_is_logged_without_passwords_or_values() {
    let log = start(None);
    let methods: Vec<_> = Schema::get().methods().collect();
    // The request's second field is the password in auth requests, and the value in Put and Proclaim.
    let request = Bytes::from_static(b"\x0a\x02\x0a\x00\x12\x06secret");
    let secrets = ["Put", "Authenticate", "UserAdd", "UserChangePassword", "Proclaim"];
    for method in &methods {
        log.0.on_call_end(&Origin::default(), method, Some(&request), Outcome::Refused("no"));
    }
    let lines = lines(log);
    assert_eq!(lines.len(), methods.len());
    let with_secret = |line: &&Value| secrets.iter().any(|call| line["call"] == *call);
    assert_eq!(lines.iter().filter(with_secret).count(), secrets.len());
    assert!(!lines.iter().filter(with_secret).any(|line| line.to_string().contains("secret")));
}

#[test]
fn mass_deletion_is_logged_as_one_range_unless_excluded() {
    let log = start(None);
    for prefix in ["/leases/", "/a/"] {
        let keys = (0..=DELETED_KEYS_MAX).map(|number| format!("{prefix}{number:05}").into());
        log.0.log_deletion(&Deletion::default(), keys);
    }
    let keys: Value = lines(log).iter().map(|line| line["keys"].clone()).collect();
    let range =
        json!({"op": "delete", "key": "/a/00000", "range_end": r"/a/10000\x00", "deleted": 10_001});
    assert_eq!(keys, json!([[range]]));
}

#[test]
fn abandoned_lock_call_is_logged_as_a_key_deletion() {
    let log = start(None);
    let request =
        etched_proto::v3lockpb::LockRequest { name: "a".into(), lease: 7 }.encode_to_vec();
    log.0.on_call_end(
        &Origin::default(),
        "v3lockpb.Lock/Lock",
        Some(&request.into()),
        Outcome::Unknown("left"),
    );
    assert_eq!(lines(log)[0]["keys"][1], json!({"op": "delete", "key": "a/7"}));
}
