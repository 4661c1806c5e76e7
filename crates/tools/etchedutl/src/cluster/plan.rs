//! The members, the clients and the CAs of a cluster: the contents of `cluster.json`.
//!
//! Names and hosts become paths, URLs and parts of shell scripts. [`Plan::check`] allows only characters that need no
//! escaping in any of these contexts.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Failure;

/// The version of the directory's layout.
pub(super) const FORMAT: u32 = 1;
/// The administrator, a client that every cluster has.
pub(super) const ROOT: &str = "root";
/// Maximum length of a name in bytes. A certificate's common name is limited to 64 bytes, and a member's common name
/// also includes the prefix `member `.
const NAME_MAX: usize = 57;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) format: u32,
    pub(super) token: String,
    pub(super) client_port: u16,
    pub(super) peer_port: u16,
    /// The validity of new certificates in days.
    pub(super) days: u16,
    /// The generation number of the two signing CAs.
    pub(super) signing_ca: u32,
    /// During a CA rotation, the generation number of the next or previous CAs, which are also trusted.
    pub(super) other_ca: Option<u32>,
    /// Whether the members enable the `RedirectClients` feature gate. The settings of a cluster that was created
    /// without this gate are not changed.
    ///
    /// Do not add further gates to the settings. A release refuses to start with a gate that it does not recognise,
    /// which would block a downgrade.
    #[serde(default)]
    pub(super) redirects_clients: bool,
    /// Whether the cluster with this token has been bootstrapped. From then on, a member without data must not
    /// bootstrap again, because it would vote again under its old ID.
    #[serde(default)]
    pub(super) has_started: bool,
    pub(super) members: Vec<Member>,
    pub(super) clients: Vec<Client>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) name: String,
    /// Host names and addresses. The member's URLs use the first entry, and its certificates include all entries.
    pub(super) hosts: Vec<String>,
    /// Whether the member was added to the running cluster that has the current token.
    pub(super) joins: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Client {
    pub(super) name: String,
    /// Whether the certificate's common name is `name`, so that it authenticates as that user.
    pub(super) is_user: bool,
}

impl Member {
    /// Parses `name=host,host`.
    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        let invalid_member =
            || format!("{text:?} is not a valid member: use NAME=HOST, such as n1=10.0.0.1");
        let (name, hosts) =
            text.split_once('=').ok_or_else(|| Failure::BadArguments(invalid_member()))?;
        let normalise = |host: &str| {
            let host = host.trim();
            let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
            let address = bare.unwrap_or(host).parse::<IpAddr>();
            address.map_or_else(|_| host.to_ascii_lowercase(), |ip| ip.to_canonical().to_string())
        };
        Ok(Self {
            name: name.to_owned(),
            hosts: hosts.split(',').map(normalise).collect(),
            joins: false,
        })
    }

    pub(super) fn url(&self, port: u16) -> String {
        url(&self.hosts[0], port)
    }

    /// Returns the URL with the member's first IP address. A member that has only host names listens on all addresses.
    pub(super) fn listen_url(&self, port: u16) -> String {
        let address = self.hosts.iter().find(|host| host.parse::<IpAddr>().is_ok());
        url(address.map_or("0.0.0.0", String::as_str), port)
    }
}

fn url(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("https://[{host}]:{port}")
    } else {
        format!("https://{host}:{port}")
    }
}

impl Plan {
    /// Returns all clients, including `root`.
    pub(super) fn all_clients(&self) -> impl Iterator<Item = Client> {
        let root = Client { name: ROOT.to_owned(), is_user: true };
        std::iter::once(root).chain(self.clients.iter().cloned())
    }

    fn names(&self) -> impl Iterator<Item = String> {
        let members = self.members.iter().map(|member| member.name.clone());
        self.all_clients().map(|client| client.name).chain(members)
    }

    /// Returns the generation numbers of the trusted CAs.
    pub(super) fn trusted(&self) -> BTreeSet<u32> {
        self.other_ca.into_iter().chain([self.signing_ca]).collect()
    }

    /// Fails unless every name belongs to a member or a client.
    pub(super) fn require(&self, names: &[String]) -> Result<(), Failure> {
        match names.iter().find(|name| self.names().all(|existing| existing != **name)) {
            Some(name) => {
                Err(Failure::BadArguments(format!("there is no member or client {name:?}")))
            }
            None => Ok(()),
        }
    }

    /// Returns the next step of a CA rotation.
    pub(super) fn next_step(&self) -> &'static str {
        match self.other_ca {
            None => "trust",
            Some(other) if other > self.signing_ca => "sign",
            Some(_) => "finish",
        }
    }

    /// Returns the most recently completed step of a CA rotation.
    pub(super) fn last_step(&self) -> Option<&'static str> {
        match self.next_step() {
            "sign" => Some("trust"),
            "finish" => Some("sign"),
            _ => (self.signing_ca > 1).then_some("finish"),
        }
    }

    /// Returns a counter that each step of a CA rotation increments by one.
    pub(super) fn ca_step(&self) -> u64 {
        2 * u64::from(self.signing_ca) + u64::from(self.other_ca.unwrap_or(self.signing_ca))
    }

    pub(super) fn change_ca(&mut self, step: &str) -> Result<(), Failure> {
        let next = self.next_step();
        let signing = self.signing_ca;
        if step != next {
            let text = format!("the steps are trust, sign and finish, and the next one is {next}");
            return Err(Failure::BadArguments(text));
        }
        (self.signing_ca, self.other_ca) = match self.other_ca {
            None => (signing, Some(signing.saturating_add(1))),
            Some(new) if new > signing => (new, Some(signing)),
            Some(_) => (signing, None),
        };
        Ok(())
    }

    pub(super) fn check(&self) -> Result<(), Failure> {
        let reject = |text: String| Err(Failure::BadArguments(text));
        if self.members.is_empty() {
            return reject("a cluster needs at least one member".to_owned());
        }
        if self.client_port == self.peer_port {
            return reject("clients and members need different ports".to_owned());
        }
        if let Some(name) = self.names().chain([self.token.clone()]).find(|name| !is_name(name)) {
            return reject(format!(
                "{name:?} is not a valid name: begin with a letter or a digit, and use up to {NAME_MAX} letters, \
                 digits and . _ - @ :"
            ));
        }
        // Compare names case-insensitively, because some file systems ignore case.
        let mut names = BTreeSet::new();
        let mut hosts = BTreeSet::new();
        if let Some(name) = self.names().find(|name| !names.insert(name.to_ascii_lowercase())) {
            return reject(format!("there is already a member or client {name:?}"));
        }
        for member in &self.members {
            if let Some(host) = member.hosts.iter().find(|host| !is_host(host)) {
                return reject(format!(
                    "{host:?} is not a valid host: specify a host name or an IP address, without a scheme or a port"
                ));
            }
            if !member.hosts.first().is_some_and(|host| hosts.insert(host)) {
                return reject(format!(
                    "member {:?} must have a first host that no other member uses, because its URLs are derived from it",
                    member.name
                ));
            }
        }
        Ok(())
    }
}

fn is_name(name: &str) -> bool {
    name.len() <= NAME_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|character| character.is_ascii_alphanumeric() || "._-@:".contains(character))
}

fn is_host(host: &str) -> bool {
    if let Ok(address) = host.parse::<IpAddr>() {
        return !address.is_unspecified() && !address.is_multicast();
    }
    let is_label = |label: &str| {
        (1..64).contains(&label.len())
            && label.trim_matches('-') == label
            && label
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "-_".contains(character))
    };
    // An all-digit last label indicates a mistyped IP address.
    let is_number = |label: &str| label.bytes().all(|byte| byte.is_ascii_digit());
    host.len() <= 253 && host.split('.').all(is_label) && !host.rsplit('.').take(1).any(is_number)
}
