//! `etchedutl status`: prints the diagnosis of a running cluster. The diagnostic rules are in the `etched-status`
//! crate.

use std::sync::Arc;
use std::time::Duration;

use etched_client::Client;
use etched_command_line::cobra::{Flag, FlagSpec, ParsedArguments};
use etched_command_line::go_values::GoDuration;
use etched_status::text::{date, millis, size};
use etched_status::{Finding, Health, Observer, Report, Row, Severity, Shell};

use crate::output::Format;
use crate::usage::{WRITE_OUT, concat_flags};
use crate::{Failure, access, columns};

const WAIT: Flag<GoDuration> = Flag::new(
    "wait",
    "",
    "Wait until all members are serving and have caught up. Use --wait=DURATION, or --wait alone for 5m",
)
.with_implied("5m");

pub(crate) const FLAGS: [FlagSpec; 15] = concat_flags(&[&[WAIT.spec], &access::FLAGS]);

const HEADS: [&str; 11] = [
    "MEMBER",
    "ID",
    "ROLE",
    "STATE",
    "LAG",
    "VERSION",
    "SIZE / QUOTA",
    "FREE",
    "SYNC",
    "CERT EXPIRES",
    "UPTIME",
];

/// # Errors
/// [`Failure::Unhealthy`] with the report, unless its exit code is 0.
pub(crate) fn run(args: &ParsedArguments) -> Result<String, Failure> {
    if let Some(word) = args.positionals.first() {
        return Err(Failure::BadArguments(format!(
            "unexpected argument {word:?}: use --wait=DURATION or --endpoints URLS, or use snapshot status for a file"
        )));
    }
    let format = Format::parse(args.text(&WRITE_OUT))?;
    if format == Format::Fields {
        return Err(Failure::Format(
            "only simple, table and json are supported as output format".to_owned(),
        ));
    }
    let wait = args.explicit(&WAIT).map(|wait| u64::try_from(wait.0)).transpose();
    let wait = wait.map_err(|_| {
        Failure::BadArguments("--wait: the duration must not be negative".to_owned())
    })?;
    let report = observe(args, Duration::from_nanos(wait.unwrap_or(0)))?;
    let output = match format {
        Format::Json => {
            serde_json::to_string(&report).expect("the report is serializable as JSON") + "\n"
        }
        _ => render(&report),
    };
    let code = match report.health {
        _ if wait.is_some() && report.is_settled => return Ok(output),
        Health::Healthy => return Ok(output),
        Health::Degraded => 2,
        Health::Unavailable => 3,
        Health::Unknown => 5,
    };
    Err(Failure::Unhealthy { output, code })
}

fn observe(args: &ParsedArguments, wait: Duration) -> Result<Report, Failure> {
    let access = access::client_config(args)?;
    let client = Client::new(&access).map_err(|error| Failure::Failed(error.to_string()))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::Failed(error.to_string()))?;
    let observer = Observer::new(Arc::new(client), Shell::new(&access), access.timeouts.command);
    let report = runtime.block_on(observer.wait(wait));
    // Do not wait for the runtime to stop, because a DNS lookup may still be blocked.
    runtime.shutdown_background();
    Ok(report)
}

fn render(report: &Report) -> String {
    let mut parts = vec![format!("{}\n", report.summary)];
    parts.extend((!report.members.is_empty()).then(|| table(&report.members)));
    if report.findings.is_empty() {
        let caveat =
            if report.health == Health::Healthy { "" } else { ", but the health is not known" };
        parts.push(format!("No findings{caveat}.\n"));
    }
    parts.extend(report.findings.iter().chain(&report.notes).map(paragraph));
    if !report.unseen.is_empty() {
        let lines: Vec<_> = report.unseen.iter().map(|unseen| &*unseen.text).collect();
        parts.push(format!("Not seen:\n  {}\n", lines.join("\n  ")));
    }
    parts.join("\n")
}

fn paragraph(finding: &Finding) -> String {
    let Finding { id, summary, evidence, advice, command, .. } = finding;
    let severity = match finding.severity {
        Severity::Critical => "CRITICAL",
        Severity::Warning => "WARNING",
        Severity::Note => "NOTE",
    };
    format!("{severity} {id}: {summary}\n  {evidence}\n  {advice}\n  $ {command}\n")
}

fn table(members: &[Row]) -> String {
    let rows = [HEADS.map(str::to_owned)].into_iter().chain(members.iter().map(cells));
    columns::render(&rows.map(Vec::from).collect::<Vec<_>>(), &[])
}

fn cells(row: &Row) -> [String; 11] {
    let quota = row.quota_bytes.map_or("-".to_owned(), size);
    let version = row.version.as_ref().map(|version| match row.server {
        _ if let Some(release) = &row.release => format!("etched {release} as {version}"),
        Some("etched") => format!("etched as {version}"),
        Some(server) => format!("{server} {version}"),
        None => version.clone(),
    });
    [
        if row.name == row.id { row.endpoint.clone() } else { Some(row.name.clone()) },
        Some(row.id.clone()),
        row.role.map(str::to_owned),
        Some(row.state.to_owned()),
        row.lag.map(|lag| lag.to_string()),
        version,
        row.used_bytes.map(|used| format!("{} / {quota}", size(used))),
        row.free_bytes.map(size),
        row.sync_seconds.map(millis),
        row.certificate_expiry.and_then(|time| Some(date(time).split_once('T')?.0.to_owned())),
        row.uptime_seconds.map(etched_status::text::duration),
    ]
    .map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}
