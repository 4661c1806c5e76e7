//! Converts raft-rs's slog records to tracing events with target `raft`, worded as in etcd's raft.
//!
//! raft-rs prints member ids in decimal, and puts ids and terms in separate fields. The converted lines contain
//! everything in the message, with ids in hexadecimal as etcdctl shows them.

use std::fmt::Arguments;

use etched_proto::MemberId;
use raft::eraftpb::ConfState;
use raft::{Raft, Storage};
use slog::{Drain, KV as _, Key, Level, Logger, Never, OwnedKVList, Record, Serializer};

/// A number with at least this many digits in a raft-rs message is taken to be a member id. Terms and indexes are
/// shorter.
const ID_DIGITS_MIN: usize = 15;

/// raft-rs messages that are suppressed, because [`configuration`] and [`started`] log the same information.
const SUPPRESSED_LINES: [&str; 3] =
    ["switched to configuration", "newRaft", "RawNode created with id"];

/// Names of message types in raft-rs and in etcd. If one name begins with another, the longer one comes first.
const MESSAGES: [(&str, &str); 10] = [
    ("MsgRequestPreVoteResponse", "MsgPreVoteResp"),
    ("MsgRequestPreVote", "MsgPreVote"),
    ("MsgRequestVoteResponse", "MsgVoteResp"),
    ("MsgRequestVote", "MsgVote"),
    ("MsgAppendResponse", "MsgAppResp"),
    ("MsgAppend", "MsgApp"),
    ("MsgHeartbeatResponse", "MsgHeartbeatResp"),
    ("MsgPropose", "MsgProp"),
    ("MsgSnapshot", "MsgSnap"),
    ("MsgRequestSnapshot", "MsgSnap"),
];

struct ToTracing {
    id: MemberId,
}

impl Drain for ToTracing {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
        let id = self.id;
        let message = record.msg();
        match record.level() {
            // raft-rs logs a line for each raft message, so a disabled log level must cost nothing.
            Level::Debug | Level::Trace => tracing::debug!(target: "raft", "{id:x} {message}"),
            level => {
                for line in lines(id, record) {
                    match level {
                        Level::Critical | Level::Error => tracing::error!(target: "raft", "{line}"),
                        Level::Warning => tracing::warn!(target: "raft", "{line}"),
                        _ => tracing::info!(target: "raft", "{line}"),
                    }
                }
            }
        }
        Ok(())
    }
}

/// Creates the raft-rs logger for member `id`.
pub(crate) fn logger(id: MemberId) -> Logger {
    Logger::root(ToTracing { id }, slog::o!())
}

/// Logs the member's raft state at startup.
pub(crate) fn started<S: Storage>(raft: &Raft<S>) {
    let peers: Vec<String> =
        voters(&raft.prs().conf().to_conf_state()).iter().map(|id| format!("{id:x}")).collect();
    let log = &raft.raft_log;
    tracing::info!(
        target: "raft",
        "newRaft {:x} [peers: [{}], term: {}, commit: {}, applied: {}, lastindex: {}, lastterm: {}]",
        raft.id, peers.join(","), raft.term, log.committed, log.applied, log.last_index(), log.last_term()
    );
}

/// Logs the voters and learners after a change.
pub(crate) fn configuration(id: MemberId, state: &ConfState) {
    tracing::info!(target: "raft", "{id:x} switched to configuration {}", members(state));
}

fn voters(state: &ConfState) -> Vec<u64> {
    let mut voters = state.voters.clone();
    voters.sort_unstable();
    voters
}

/// Formats the membership as in `voters=(1 2) learners=(3)`.
fn members(state: &ConfState) -> String {
    let list = |ids: &[u64]| {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        let ids: Vec<String> = ids.iter().map(|id| format!("{id:x}")).collect();
        format!("({})", ids.join(" "))
    };
    let mut text = format!("voters={}", list(&state.voters));
    if !state.learners.is_empty() {
        text += &format!(" learners={}", list(&state.learners));
    }
    text
}

/// Translates one raft-rs record into the lines that etcd's raft would log.
fn lines(id: MemberId, record: &Record<'_>) -> Vec<String> {
    let text = record.msg().to_string();
    if SUPPRESSED_LINES.iter().any(|prefix| text.starts_with(prefix)) {
        return Vec::new();
    }
    let fields = Fields::from_record(record);
    let local_id = format!("{id:x}");
    let term = fields.get("term");
    let kind = fields.get("msg type");
    let mut lines = match &*text {
        "starting a new election" => vec![format!("is starting a new election at term {term}")],
        "broadcasting vote request" => vote_request_lines(&fields),
        "received votes response" => {
            let rejection = if fields.get("vote") == "true" { "" } else { " rejection" };
            let from = fields.get("from");
            let kind = fields.get("type");
            let votes = fields.get("approvals");
            let rejections = fields.get("rejections");
            vec![
                format!("received {kind}{rejection} from {from} at term {term}"),
                format!("has received {votes} {kind} votes and {rejections} vote rejections"),
            ]
        }
        _ if text.starts_with("received a message with higher term")
            || text.starts_with("ignored a message with lower term") =>
        {
            let text = text.replace("a message", &format!("a {kind} message"));
            let message_term = [fields.get("message_term"), fields.get("msg term")].concat();
            vec![format!("[term: {term}] {text} [term: {message_term}]")]
        }
        _ if text.contains("vote from ") || text.contains("cast vote for ") => {
            let text = text.replace("vote from ", &format!("{kind} from "));
            vec![text.replace("cast vote for ", &format!("cast {kind} for "))]
        }
        _ => vec![text.strip_prefix(&format!("{} ", id.get())).unwrap_or(&text).to_owned()],
    };
    lines.extend(own_vote_lines(&text, &local_id, term));
    lines.iter().map(|line| format!("{local_id} {}", to_etcd_wording(line))).collect()
}

/// Returns the log lines for a candidate's vote for itself, which raft-rs does not log.
fn own_vote_lines(text: &str, local_id: &str, term: &str) -> Vec<String> {
    let response = match text {
        _ if text.starts_with("became pre-candidate") => "MsgPreVoteResp",
        _ if text.starts_with("became candidate") => "MsgVoteResp",
        _ => return Vec::new(),
    };
    vec![
        format!("received {response} from {local_id} at term {term}"),
        format!("has received 1 {response} votes and 0 vote rejections"),
    ]
}

/// Returns one log line for each recipient of a vote request.
fn vote_request_lines(fields: &Fields) -> Vec<String> {
    let recipient = fields.get("to");
    let ids = recipient.trim_matches(['[', ']']).split(", ").filter(|id| !id.is_empty());
    let term = fields.get("term");
    let kind = fields.get("type");
    let log_term = fields.get("log_term");
    let index = fields.get("log_index");
    ids.map(|id| {
        format!("[logterm: {log_term}, index: {index}] sent {kind} request to {id} at term {term}")
    })
    .collect()
}

/// Rewrites member ids in hexadecimal, and replaces message type names with etcd's.
fn to_etcd_wording(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(|character: char| character.is_ascii_digit()) {
        let (before, from) = rest.split_at(at);
        let end = from.find(|character: char| !character.is_ascii_digit()).unwrap_or(from.len());
        let (digits, tail) = from.split_at(end);
        out.push_str(before);
        match digits.parse::<u64>() {
            Ok(id) if digits.len() >= ID_DIGITS_MIN => out += &format!("{id:x}"),
            _ => out.push_str(digits),
        }
        rest = tail;
    }
    out.push_str(rest);
    for (raft_rs_text, etcd_text) in MESSAGES {
        out = out.replace(raft_rs_text, etcd_text);
    }
    out
}

/// The key-value fields of a raft-rs log record.
#[derive(Default)]
struct Fields(Vec<(Key, String)>);

impl Fields {
    fn from_record(record: &Record<'_>) -> Self {
        let mut fields = Self::default();
        // This serializer never fails.
        let _ = record.kv().serialize(record, &mut fields);
        fields
    }

    fn get(&self, key: &str) -> &str {
        self.0.iter().find(|(name, _)| *name == key).map_or("", |(_, value)| value)
    }
}

impl Serializer for Fields {
    fn emit_arguments(&mut self, key: Key, value: &Arguments<'_>) -> slog::Result {
        self.0.push((key, value.to_string()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use super::*;

    struct Collect(Arc<Mutex<Vec<String>>>);

    impl Drain for Collect {
        type Ok = ();
        type Err = Never;

        fn log(&self, record: &Record<'_>, _: &OwnedKVList) -> Result<(), Never> {
            self.0
                .lock()
                .expect("the lock is not poisoned")
                .extend(lines(MemberId::new(0xcf10_e0f3_4202_5221).unwrap(), record));
            Ok(())
        }
    }

    #[test]
    fn raft_log_lines_use_hex_ids_and_etcd_wording() {
        let logged = Arc::default();
        let log = Logger::root_typed(Collect(Arc::clone(&logged)), slog::o!());
        let other = 0x1733_d441_949a_edd3_u64;
        let ids = [0x1733_d441_949a_edd3_u64, 7];
        slog::info!(log, "starting a new election"; "term" => 2);
        slog::info!(log, "became pre-candidate at term {term}", term = 2;);
        slog::info!(
            log, "broadcasting vote request";
            "type" => "MsgRequestPreVote", "term" => 2, "log_term" => 1, "log_index" => 9, "to" => ?ids
        );
        slog::info!(
            log, "received votes response"; "vote" => false, "from" => other, "rejections" => 1, "approvals" => 1,
            "type" => "MsgRequestPreVoteResponse", "term" => 2
        );
        slog::info!(
            log, "[logterm: {log_term}, index: 9, vote: 0] cast vote for {from} [logterm: 1, index: 9] at term 3",
            log_term = 1, from = other; "msg type" => "MsgRequestVote"
        );
        slog::info!(
            log, "received a message with higher term from {from}", from = other;
            "term" => 2, "message_term" => 3, "msg type" => "MsgAppend"
        );
        slog::info!(log, "newRaft"; "term" => 2);
        let expected = [
            "is starting a new election at term 2",
            "became pre-candidate at term 2",
            "received MsgPreVoteResp from cf10e0f342025221 at term 2",
            "has received 1 MsgPreVoteResp votes and 0 vote rejections",
            "[logterm: 1, index: 9] sent MsgPreVote request to 1733d441949aedd3 at term 2",
            "[logterm: 1, index: 9] sent MsgPreVote request to 7 at term 2",
            "received MsgPreVoteResp rejection from 1733d441949aedd3 at term 2",
            "has received 1 MsgPreVoteResp votes and 1 vote rejections",
            "[logterm: 1, index: 9, vote: 0] cast MsgVote for 1733d441949aedd3 [logterm: 1, index: 9] at term 3",
            "[term: 2] received a MsgApp message with higher term from 1733d441949aedd3 [term: 3]",
        ];
        let expected: Vec<String> =
            expected.iter().map(|line| format!("cf10e0f342025221 {line}")).collect();
        assert_eq!(*logged.lock().expect("the lock is not poisoned"), expected);
    }
}
