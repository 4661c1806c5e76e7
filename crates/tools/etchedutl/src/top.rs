//! `etchedutl top`: prints who does what in a running cluster. The `etched-activity` crate collects the data.
//!
//! On a terminal, the view is redrawn after each sample until the user interrupts it. The terminal's modes are never
//! changed, so there is nothing to restore.

use std::cmp::Reverse;
use std::io::{IsTerminal as _, Write as _};
use std::time::Duration;

use etched_activity::{Caller, Contender, Kind, Observer, Party, Prefix, Report, SampleRequest};
use etched_client::Client;
use etched_command_line::cobra::{Flag, FlagSpec, ParsedArguments};
use etched_command_line::go_values::GoDuration;
use etched_status::text::{date, duration, printable, size};

use crate::output::Format;
use crate::usage::concat_flags;
use crate::{Failure, access, columns, sanitize};

const INTERVAL: Flag<GoDuration> =
    Flag::new("interval", "2s", "Time over which one sample counts requests, from 100ms to 10s");
const LEASE: Flag<String> =
    Flag::new("lease", "", "Show only the lease with this hexadecimal ID, and its locks");
const LIMIT: Flag<u64> = Flag::new("limit", "5", "Number of rows in each table. JSON has all rows");

pub(crate) const FLAGS: [FlagSpec; 17] =
    concat_flags(&[&[INTERVAL.spec, LEASE.spec, LIMIT.spec], &access::FLAGS]);

/// Moves the cursor to the top left, and clears the screen from there.
const CLEAR: &str = "\x1b[H\x1b[J";
/// Number of waiters that are named for each lock.
const WAITERS_SHOWN: usize = 2;

pub(crate) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    let request = request(args)?;
    let format = Format::simple_or_json(args)?;
    let limit = usize::try_from(args.get(&LIMIT)).unwrap_or(usize::MAX);
    access::with_cluster(args, async |client, login| {
        let mut observer = Observer::new(login.clone());
        let mut screen = match sample(&mut observer, client, &request).await? {
            report if format == Format::Json => {
                return Ok(serde_json::to_string(&report).expect("a report is valid JSON") + "\n");
            }
            report => render(&report, limit),
        };
        if !std::io::stdout().is_terminal() {
            return Ok(screen);
        }
        while write!(std::io::stdout(), "{CLEAR}{}", sanitize::lines(&screen)).is_ok() {
            screen = match sample(&mut observer, client, &request).await {
                Ok(report) => render(&report, limit),
                Err(failure) => {
                    tokio::time::sleep(Duration::from_millis(request.window_ms.into())).await;
                    format!("{failure}Trying again.\n")
                }
            };
        }
        Ok(String::new())
    })
}

fn request(args: &ParsedArguments) -> Result<SampleRequest, Failure> {
    let prefix = match args.positionals.as_slice() {
        [] => String::new(),
        [prefix] => prefix.clone(),
        _ => return Err(Failure::Positionals),
    };
    let bad = |text: &str| Failure::BadArguments(text.to_owned());
    let window_ms = u32::try_from(args.get(&INTERVAL).0 / 1_000_000).ok();
    let window_ms = window_ms.filter(|millis| (100..=10_000).contains(millis));
    let window_ms = window_ms.ok_or_else(|| bad("--interval must be between 100ms and 10s"))?;
    let lease = match args.text(&LEASE) {
        "" => 0,
        id => u64::from_str_radix(id, 16)
            .map_err(|_| bad("--lease must consist of up to 16 hexadecimal digits"))?
            .cast_signed(),
    };
    let prefix = prefix.into();
    Ok(SampleRequest { window_ms, watchers: true, leases: true, certificates: true, prefix, lease })
}

/// Takes a sample to which at least one member has contributed.
async fn sample(
    observer: &mut Observer,
    client: &Client,
    request: &SampleRequest,
) -> Result<Report, Failure> {
    let report = observer.sample(client, request).await?;
    if report.members.is_empty() {
        return Err(Failure::Failed(format!(
            "no member reports its activity:{}",
            missing(&report)
        )));
    }
    Ok(report)
}

fn missing(report: &Report) -> String {
    report.missing.iter().map(|member| format!("\n  {}", sanitize::line(&member.text))).collect()
}

fn render(report: &Report, limit: usize) -> String {
    let Report { total, seconds, members, .. } = report;
    let mut head = format!(
        "{} of {} members over {seconds:.1} s: {} requests/s, {}/s received, {}/s sent\n",
        members.len(),
        members.len() + report.missing.len(),
        rate(report, total.requests),
        byte_rate(report, total.received_bytes),
        byte_rate(report, total.sent_bytes),
    );
    if let Some(user) = &report.only_user {
        head += &format!("Only the calls of {}, who lacks the root role.\n", printable(user));
    }
    if report.is_approximate {
        head += "There are too many callers or prefixes to count each, so their rows are lower bounds.\n";
    }
    if !report.missing.is_empty() {
        head += &format!("Not seen:{}\n", missing(report));
    }
    let tables = [callers, prefixes, watchers, locks, leases, certificates];
    tables.iter().map(|table| table(report, limit)).fold(head, |text, table| text + &table)
}

/// Formats the first `limit` rows, and counts the rest together with `omitted`. A table without rows is left out.
fn table<const N: usize>(
    heads: [&str; N],
    numbers: &[usize],
    rows: impl ExactSizeIterator<Item = [String; N]>,
    limit: usize,
    omitted: u64,
) -> String {
    let more = match (rows.len(), rows.len().saturating_sub(limit) as u64 + omitted) {
        (0, _) => return String::new(),
        (_, 0) => String::new(),
        (_, more) => format!("and {more} more\n"),
    };
    let rows = [heads.map(str::to_owned)].into_iter().chain(rows.take(limit));
    let rows: Vec<_> = rows.map(|row| row.map(|cell| sanitize::line(&cell)).to_vec()).collect();
    format!("\n{}{more}", columns::render(&rows, numbers))
}

/// Orders rows by their best rank in any measure, so that the first rows include the leader of each.
fn ranked<T, const N: usize>(rows: &[T], measures: impl Fn(&T) -> [u64; N]) -> Vec<&T> {
    let mut ranked: Vec<_> = rows.iter().map(|row| ((usize::MAX, 0), row)).collect();
    for measure in 0..N {
        ranked.sort_by_key(|(_, row)| Reverse(measures(row)[measure]));
        let active = ranked.iter_mut().take_while(|(_, row)| measures(row)[measure] > 0);
        active.enumerate().for_each(|(rank, (best, _))| *best = (rank, measure).min(*best));
    }
    ranked.sort_by_key(|(best, _)| *best);
    ranked.into_iter().map(|(_, row)| row).collect()
}

fn callers(report: &Report, limit: usize) -> String {
    let measures = |it: &Caller| [it.load.requests, it.load.received_bytes, it.load.sent_bytes];
    let rows = ranked(&report.callers, measures).into_iter().map(|caller| {
        [
            who(&caller.party),
            rate(report, caller.load.requests),
            byte_rate(report, caller.load.received_bytes),
            byte_rate(report, caller.load.sent_bytes),
            caller.members.join(", "),
        ]
    });
    table(["CALLER", "REQUESTS/S", "RECEIVED/S", "SENT/S", "MEMBERS"], &[1, 2, 3], rows, limit, 0)
}

fn prefixes(report: &Report, limit: usize) -> String {
    let measures = |it: &Prefix| [it.writes, it.reads, it.written_bytes, it.read_bytes];
    let rows = ranked(&report.prefixes, measures).into_iter().map(|prefix| {
        [
            prefix.prefix.to_string(),
            rate(report, prefix.reads),
            byte_rate(report, prefix.read_bytes),
            rate(report, prefix.writes),
            byte_rate(report, prefix.written_bytes),
        ]
    });
    table(["PREFIX", "READS/S", "READ/S", "WRITES/S", "WRITTEN/S"], &[1, 2, 3, 4], rows, limit, 0)
}

fn watchers(report: &Report, limit: usize) -> String {
    let rows = report.watchers.iter().map(|watcher| {
        let (revisions, events) =
            (watcher.revisions.to_string(), watcher.pending_events.to_string());
        [watcher.keys(), revisions, events, who(&watcher.owner), watcher.member.clone()]
    });
    let heads = ["LAGGING WATCHER", "REVISIONS", "QUEUED", "OWNER", "MEMBER"];
    table(heads, &[1, 2], rows, limit, report.omitted_watchers)
}

fn locks(report: &Report, limit: usize) -> String {
    let contender = |contender: &Contender| match (&contender.renewer, &contender.lease) {
        (Some(renewer), _) => who(renewer),
        (None, Some(lease)) => format!("lease {lease}"),
        (None, None) => "a key without a lease".to_owned(),
    };
    let rows = report.locks.iter().map(|lock| {
        let next: Vec<_> = lock.waiters.iter().take(WAITERS_SHOWN).map(contender).collect();
        let holder = lock.holder.as_ref().map_or_else(|| "unknown".to_owned(), contender);
        [lock.name.to_string(), holder, lock.waiter_count.to_string(), next.join(", ")]
    });
    table(["LOCK", "HOLDER", "WAITERS", "NEXT"], &[2], rows, limit, report.omitted_locks)
}

fn leases(report: &Report, limit: usize) -> String {
    let rows = report.leases.iter().map(|lease| {
        let verb = if lease.is_renewed { "renewed" } else { "granted" };
        let key = lease.keys.first().map(ToString::to_string).unwrap_or_default();
        [
            lease.id.clone(),
            duration(lease.ttl.unsigned_abs()),
            format!("{verb} {} ago", duration(lease.idle_seconds as u64)),
            who(&lease.renewer),
            lease.member.clone(),
            if lease.keys.len() > 1 { key + ", ..." } else { key },
        ]
    });
    table(
        ["LEASE", "TTL", "LAST", "BY", "MEMBER", "KEYS"],
        &[1],
        rows,
        limit,
        report.omitted_leases,
    )
}

fn certificates(report: &Report, limit: usize) -> String {
    let rows = report.certificates.iter().map(|it| {
        let problem = match &it.refusal {
            Some(refusal) => format!("cannot reconnect: {refusal}"),
            None => "expires soon".to_owned(),
        };
        [it.name.clone(), date(it.expires_at), it.addresses.join(", "), it.member.clone(), problem]
    });
    let heads = ["CERTIFICATE", "EXPIRES", "FROM", "MEMBER", "PROBLEM"];
    table(heads, &[], rows, limit, report.omitted_certificates)
}

fn who(party: &Party) -> String {
    let name = printable(&party.name);
    match (party.kind, &party.address) {
        (Kind::Address, address) => address.clone().unwrap_or(name),
        (Kind::User, None) => format!("user {name}"),
        (Kind::User, Some(address)) => format!("user {name} ({address})"),
        (Kind::Certificate, None) => format!("certificate {name}"),
        (Kind::Certificate, Some(address)) => format!("certificate {name} ({address})"),
    }
}

fn rate(report: &Report, count: u64) -> String {
    let rate = count as f64 / report.seconds.max(1e-3);
    format!("{rate:.*}", usize::from(count > 0 && rate < 10.0))
}

fn byte_rate(report: &Report, bytes: u64) -> String {
    size((bytes as f64 / report.seconds.max(1e-3)) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_rows_include_the_leader_of_each_measure() {
        let rows = [[90, 1], [80, 2], [70, 0], [1, 500]];
        assert_eq!(ranked(&rows, |row| *row), [&[90, 1], &[1, 500], &[80, 2], &[70, 0]]);
    }
}
