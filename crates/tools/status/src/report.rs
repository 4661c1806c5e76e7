//! The diagnosis. Its JSON format and finding IDs are documented for scripts, so they may only be extended.

pub(crate) use etched_conditions::Condition;
pub use etched_conditions::Severity;
use serde::{Serialize, Serializer};

use crate::cluster::Member;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub health: Health,
    pub summary: String,
    pub cluster_id: Option<String>,
    pub takes_writes: Option<bool>,
    pub can_lose: Option<usize>,
    /// Whether the cluster accepts writes, all members are serving, and no finding makes a restart unsafe.
    pub is_settled: bool,
    /// One row per member, in the order of [`Cluster::members`](crate::Cluster::members).
    pub members: Vec<Row>,
    /// Sorted with the most severe first.
    pub findings: Vec<Finding>,
    pub notes: Vec<Finding>,
    pub unseen: Vec<Unseen>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    Healthy,
    Degraded,
    Unavailable,
    Unknown,
}

/// One member in the table.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    pub id: String,
    pub name: String,
    pub endpoint: Option<String>,
    pub role: Option<&'static str>,
    pub state: &'static str,
    pub lag: Option<u64>,
    pub server: Option<&'static str>,
    pub version: Option<String>,
    /// The release of etched.
    pub release: Option<String>,
    pub used_bytes: Option<u64>,
    pub quota_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    pub sync_seconds: Option<f64>,
    pub certificate_expiry: Option<i64>,
    pub uptime_seconds: Option<u64>,
}

fn by_name<S: Serializer>(severity: &Severity, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(severity.name())
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    pub id: &'static str,
    #[serde(serialize_with = "by_name")]
    pub severity: Severity,
    pub member: Option<String>,
    pub member_id: Option<String>,
    /// The member at the other end of a link.
    pub peer: Option<String>,
    pub summary: String,
    pub evidence: String,
    pub advice: String,
    /// The shell command to run next. The advice says if it must run on the member's machine.
    pub command: String,
    /// The section of the manual that has the remedy.
    pub manual: &'static str,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Unseen {
    pub text: String,
    /// Whether the cluster's health is unknown without this information. Data that a kind of server never reports is
    /// not essential.
    pub is_essential: bool,
}

impl Finding {
    pub(crate) fn new(condition: Condition, summary: impl Into<String>) -> Self {
        let (member, member_id, peer, evidence, advice, command) = Default::default();
        Self {
            id: condition.id(),
            severity: condition.severity(),
            manual: condition.manual(),
            member,
            member_id,
            peer,
            summary: summary.into(),
            evidence,
            advice,
            command,
        }
    }

    /// Creates a finding whose summary is "Member", the member's name and ID, and then `predicate`.
    pub(crate) fn for_member(condition: Condition, member: &Member, predicate: &str) -> Self {
        Self::new(condition, format!("Member {} {predicate}.", member.title())).at(member)
    }

    /// Overrides the usual severity of the condition.
    pub(crate) fn severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    pub(crate) fn blocks_restarts(&self) -> bool {
        match self.severity {
            Severity::Critical => true,
            Severity::Warning => Condition::parse(self.id).is_some_and(Condition::blocks_restarts),
            Severity::Note => false,
        }
    }

    pub(crate) fn at(self, member: &Member) -> Self {
        Self { member: Some(member.name()), member_id: Some(format!("{:x}", member.id())), ..self }
    }

    pub(crate) fn evidence(self, evidence: impl Into<String>) -> Self {
        Self { evidence: evidence.into(), ..self }
    }

    pub(crate) fn advise(self, advice: impl Into<String>, command: impl Into<String>) -> Self {
        Self { advice: advice.into(), command: command.into(), ..self }
    }
}
