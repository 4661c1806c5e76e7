//! Builds the commands that findings suggest. Each command either reaches the cluster or machine that the finding is
//! about, or fails.
//!
//! The commands avoid etcdctl's `--cluster`, because an advertised URL can lead to any server when the user connects
//! through a tunnel.

use std::net::IpAddr;

use etched_proto::url::{UrlParts, split_host_port};

use super::facts::Facts;
use crate::cluster::Member;
use crate::probe::Probe;

pub(super) const DISK_LOAD: &str = "iostat -x 1 5";

impl Facts<'_> {
    /// Builds a read-only command for all user-specified endpoints.
    pub(super) fn at_given_endpoints(&self, command: &str) -> String {
        let specified = self.cluster.probes.iter().filter(|probe| probe.is_given);
        self.cluster.shell.command(&endpoints(specified), command)
    }

    pub(super) fn wait_command(&self) -> String {
        self.at_given_endpoints("etchedutl status --wait")
    }

    /// Builds a command for one user-specified endpoint that responded as this cluster, preferring the endpoint of
    /// `subject`.
    pub(super) fn at_cluster(&self, subject: Option<&Member>, command: &str) -> String {
        let cluster = self.cluster;
        let is_same_cluster = |probe: &&Probe| {
            probe.header().is_some_and(|header| Some(header.cluster_id) == cluster.id)
                && subject.is_none_or(|subject| !subject.probe.contradicts(probe))
        };
        // Prefer an endpoint that appears in the report. Servers that were each started standalone have the same IDs,
        // and the report includes only one of them.
        let rank = |probe: &&Probe| {
            let has_this_url = |member: &Member| member.probe.url == probe.url;
            let is_reported = cluster.members.iter().any(has_this_url);
            (probe.is_given, is_reported, probe.reads.succeed(), subject.is_some_and(has_this_url))
        };
        let best = cluster.probes.iter().filter(is_same_cluster).max_by_key(rank);
        cluster.shell.command(&endpoints(best), command)
    }

    /// Builds commands for the members that returned a status and belong to the same cluster as `subject`.
    pub(super) fn at_all_members(&self, subject: &Member, script: &str) -> String {
        let probes = self.cluster.members.iter().filter(|member| member.status().is_some());
        let probes =
            probes.map(|member| &member.probe).filter(|probe| !probe.contradicts(&subject.probe));
        self.cluster.shell.script(&endpoints(probes), script)
    }

    /// Builds the command that shows a member's log, or the first endpoint's if `member` is `None`. The systemd unit is
    /// chosen from that member's own metrics, because a cluster can mix etcd and etched.
    pub(super) fn log_command(&self, member: Option<&Member>) -> String {
        let units = match member.and_then(Member::scrape) {
            Some(scrape) if scrape.is_etched() => "-u etched",
            Some(_) => "-u etcd",
            None => "-u etched -u etcd",
        };
        let command = format!("journalctl {units} -n 50");
        match member {
            Some(member) => on_machine(member, &command),
            None => Machine::at(self.cluster.probes.first().map(|probe| &*probe.url)).run(&command),
        }
    }

    /// Builds a command that starts or restarts an unresponsive member. Returns `None` if the command could affect
    /// another server. The command uses whichever of the etched and etcd units is enabled on the machine, because the
    /// other unit would start without the member's data.
    pub(super) fn systemctl(&self, member: &Member, verb: &str) -> Option<String> {
        let machine = Machine::of(member);
        let is_shared =
            self.cluster.members.iter().filter(|other| Machine::of(other) == machine).count() > 1;
        let is_dedicated =
            matches!(machine, Machine::Remote(_)) && !is_shared && !member.is_displaced;
        let script = format!(
            "'for unit in etched etcd; do systemctl -q is-enabled $unit && exec systemctl {verb} $unit; done'"
        );
        is_dedicated.then(|| machine.run(&script))
    }
}

/// Joins the probes' URLs with commas. If there are none, returns a placeholder that makes the command fail, because an
/// empty value would select etcdctl's default endpoint.
fn endpoints<'p>(probes: impl IntoIterator<Item = &'p Probe>) -> String {
    let urls: Vec<&str> = probes.into_iter().map(|probe| &*probe.url).collect();
    if urls.is_empty() { "MEMBER_URL".to_owned() } else { urls.join(",") }
}

/// Builds a read-only command to run on a member's machine.
pub(super) fn on_machine(member: &Member, command: &str) -> String {
    Machine::of(member).run(command)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Machine<'m> {
    Remote(&'m str),
    /// Only loopback addresses or unix sockets are known.
    Local,
    Unknown,
}

impl<'m> Machine<'m> {
    fn of(member: &'m Member) -> Self {
        let peer_urls = member.listed.peer_urls.iter().map(String::as_str);
        Self::at(peer_urls.chain([&*member.probe.url]))
    }

    fn at(urls: impl IntoIterator<Item = &'m str>) -> Self {
        let all: Vec<Self> = urls.into_iter().filter_map(Self::parse).collect();
        all.iter()
            .find(|machine| **machine != Self::Local)
            .or(all.first())
            .copied()
            .unwrap_or(Self::Unknown)
    }

    /// Returns `None` for a host name that ssh or a shell could misinterpret.
    fn parse(url: &'m str) -> Option<Self> {
        let UrlParts { scheme, address, .. } = UrlParts::split(url);
        if scheme.starts_with("unix") {
            return Some(Self::Local);
        }
        let (host, _) = split_host_port(address)?;
        let is_local = host == "localhost"
            || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified());
        let is_plain = host.starts_with(|character: char| character != '-')
            && host
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || ".:_-".contains(character));
        is_plain.then_some(if is_local { Self::Local } else { Self::Remote(host) })
    }

    fn run(self, command: &str) -> String {
        match self {
            Self::Remote(host) => format!("ssh {host} {command}"),
            Self::Local => command.to_owned(),
            Self::Unknown => format!("ssh MEMBER_HOST {command}"),
        }
    }
}
