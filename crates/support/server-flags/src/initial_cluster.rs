//! The value of `--initial-cluster`, checked as etcd checks it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use etched_cluster::initial::InitialMember;
use etched_command_line::go_values::quote;
use etched_command_line::urls::{Url, UrlError, join, with_safe_error};

/// Peer URLs by member name; URLs sorted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialCluster {
    /// Every member, this one included.
    pub members: BTreeMap<String, Vec<Url>>,
}

/// An error in the bootstrap configuration of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BootstrapError {
    /// A peer URL is invalid.
    PeerUrl(UrlError),
    /// The initial cluster does not contain this member.
    LocalMissing(String),
    /// The domain of `--discovery-srv` lists no members.
    Dns(String),
    /// The domain of `--discovery-srv` does not list this member.
    NotInRecords(String),
    /// Discovery is configured for a member that joins an existing cluster.
    JoinsAndDiscovers,
    /// Two members have the same URL.
    DuplicateUrl(InitialCluster),
    /// The local member's URLs in the initial cluster differ from its advertised URLs.
    Mismatch {
        /// This member.
        name: String,
        /// The URLs that are in the initial cluster but not advertised, as `name=url`.
        missing: Vec<String>,
        /// URLs that are advertised.
        advertised: Vec<Url>,
        /// URLs in the cluster.
        initial: Vec<Url>,
        /// The first difference.
        reason: String,
    },
}

impl InitialCluster {
    /// Checks that the cluster has the member `name`, with the `advertised` URLs if given, and no duplicate URL.
    ///
    /// # Errors
    /// [`BootstrapError`].
    pub fn checked(self, name: &str, advertised: Option<&[Url]>) -> Result<Self, BootstrapError> {
        let initial = self.members.get(name);
        let initial = initial.ok_or_else(|| BootstrapError::LocalMissing(name.to_owned()))?;
        if let Some(advertised) = advertised {
            check_advertised(name, initial, advertised)?;
        }
        let mut urls = BTreeSet::new();
        if !self.members.values().flatten().all(|url| urls.insert(url)) {
            return Err(BootstrapError::DuplicateUrl(self));
        }
        Ok(self)
    }

    /// Parses `name=url,name=url`. A name is repeated for a member with several URLs.
    ///
    /// # Errors
    /// [`UrlError`] for the first invalid URL.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        with_safe_error(text, Self::parse_pairs)
    }

    fn parse_pairs(text: &str) -> Result<Self, UrlError> {
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for item in text.split(',').filter(|item| !item.is_empty()) {
            let (name, url) = item.split_once('=').unwrap_or((item, ""));
            members.entry(name.to_owned()).or_default().push(Url::parse(url)?);
        }
        members.values_mut().for_each(|urls| urls.sort());
        Ok(Self { members })
    }
}

fn check_advertised(name: &str, initial: &[Url], advertised: &[Url]) -> Result<(), BootstrapError> {
    let texts = |urls: &[Url]| urls.iter().map(|url| url.as_str().to_owned()).collect::<Vec<_>>();
    let member = InitialMember { name: name.to_owned(), peer_urls: texts(initial) };
    let Err(reason) = member.check_peer_urls(&texts(advertised)) else { return Ok(()) };
    let only_initial = initial.iter().filter(|url| !advertised.contains(url));
    Err(BootstrapError::Mismatch {
        name: name.to_owned(),
        missing: only_initial.map(|url| format!("{name}={url}")).collect(),
        advertised: advertised.to_vec(),
        initial: initial.to_vec(),
        reason,
    })
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs: Vec<_> = self
            .members
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")))
            .collect();
        out.write_str(&pairs.join(","))
    }
}

impl fmt::Display for BootstrapError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::PeerUrl(error) => write!(out, "error setting up initial cluster: {error}"),
            Self::Dns(reason) => write!(out, "error setting up initial cluster: {reason}"),
            Self::NotInRecords(name) => {
                out.write_str("error setting up initial cluster: cannot find local etcd member ")?;
                write!(out, "{} in SRV records", quote(name))
            }
            Self::LocalMissing(name) => {
                let name = quote(name);
                write!(out, "couldn't find local name {name} in the initial cluster configuration")
            }
            Self::JoinsAndDiscovers => out
                .write_str("discovery URL should not be set when joining existing initial cluster"),
            Self::DuplicateUrl(cluster) => {
                write!(out, "initial cluster {cluster} has duplicate url")
            }
            Self::Mismatch { missing, advertised, reason, .. } if !missing.is_empty() => {
                write!(out, "--initial-cluster has {} ", missing.join(","))?;
                let advertised_text = join(advertised);
                write!(
                    out,
                    "but missing from --initial-advertise-peer-urls={advertised_text} ({reason})"
                )
            }
            Self::Mismatch { name, advertised, initial, .. } => {
                let only_advertised =
                    advertised.iter().filter(|url| !initial.contains(url)).cloned();
                let only_advertised = join(&only_advertised.collect::<Vec<_>>());
                write!(out, "--initial-advertise-peer-urls has {only_advertised} ")?;
                // As in etcd, the message shows the expected value of `--initial-cluster`, not the value that was
                // given.
                let suggestion = advertised.iter().map(|url| format!("{name}={url}"));
                let suggestion = suggestion.collect::<Vec<_>>().join(",");
                write!(out, "but missing from --initial-cluster={suggestion}")
            }
        }
    }
}

impl std::error::Error for BootstrapError {}
