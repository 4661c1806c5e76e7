//! The table of flags.
//!
//! This table is the single source of each flag's name, type, default, config file key and support status. The help
//! output, the environment and config file parsers, and the warnings all use it.

mod clustering;
mod member;
pub mod old_etcd;
mod operation;
mod security;

/// One flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flag {
    /// Name without dashes.
    pub name: &'static str,
    /// The section of `--help` that lists the flag.
    pub group: Group,
    /// The type of its value.
    pub kind: Kind,
    /// The default value, in command-line syntax.
    pub default: &'static str,
    /// The flag's help text.
    pub help: &'static str,
    /// Its dotted key in a config file, or `None` if a config file cannot set it.
    pub yaml: Option<&'static str>,
    /// Whether the flag has an effect in etched.
    pub support: FlagSupport,
}

/// A group of flags in help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    /// Flags that control the command itself, such as `--version`.
    General,
    /// Settings of the local member.
    Member,
    /// Cluster bootstrap and membership.
    Clustering,
    /// TLS and connection security.
    Security,
    /// Authentication.
    Auth,
    /// Metrics and profiles.
    Monitoring,
    /// The server log.
    Logging,
    /// The audit log. etcd does not have these flags.
    Audit,
    /// Distributed tracing.
    Tracing,
    /// Periods, limits and warnings.
    Features,
    /// Flags that weaken durability or consistency.
    Unsafe,
    /// Flags that are accepted and ignored. The help does not list them.
    Ignored,
}

/// The type of a flag's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Any text.
    Text,
    /// A boolean; needs no value on the command line.
    Bool,
    /// An unsigned 64-bit integer.
    Unsigned,
    /// An unsigned 32-bit integer.
    Unsigned32,
    /// A signed 64-bit integer.
    Signed,
    /// A duration.
    Duration,
    /// A comma-separated list of URLs.
    Urls,
    /// A comma-separated list of CORS origins, or `*`.
    Origins,
    /// A comma-separated set of texts.
    TextSet,
    /// A comma-separated list of texts.
    TextList,
    /// One of a fixed set of strings.
    Choice(&'static [&'static str]),
    /// A list of deprecation stages of the v2 store.
    V2Deprecation,
    /// A list of feature gates.
    Gates,
    /// Any value, which is discarded.
    Ignored,
}

/// Whether a flag has an effect in etched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlagSupport {
    /// The flag works as documented.
    Effective,
    /// The flag has no effect, for the given reason. A non-default value causes a warning.
    NoEffect(&'static str),
}

/// Groups with their flags, in the order of help.
pub const GROUPS: [(Group, &[Flag]); 12] = [
    (Group::General, member::GENERAL),
    (Group::Member, member::MEMBER),
    (Group::Clustering, clustering::CLUSTERING),
    (Group::Security, security::SECURITY),
    (Group::Auth, operation::AUTH),
    (Group::Monitoring, operation::MONITORING),
    (Group::Logging, operation::LOGGING),
    (Group::Audit, operation::AUDIT),
    (Group::Tracing, operation::TRACING),
    (Group::Features, operation::FEATURES),
    (Group::Unsafe, operation::UNSAFE),
    (Group::Ignored, IGNORED),
];

/// Flags that etcd accepts and ignores. A value must use the `=` form.
const IGNORED: &[Flag] = &[
    Flag::ignored("cluster-active-size"),
    Flag::ignored("cluster-remove-delay"),
    Flag::ignored("cluster-sync-interval"),
    Flag::ignored("config"),
    Flag::ignored("force"),
    Flag::ignored("max-result-buffer"),
    Flag::ignored("max-retry-attempts"),
    Flag::ignored("peer-heartbeat-interval"),
    Flag::ignored("peer-election-timeout"),
    Flag::ignored("retry-interval"),
    Flag::ignored("snapshot"),
    Flag::ignored("v"),
    Flag::ignored("vv"),
    Flag::ignored("test.coverprofile"),
    Flag::ignored("test.outputdir"),
];

impl Flag {
    const fn new(
        group: Group,
        name: &'static str,
        kind: Kind,
        default: &'static str,
        help: &'static str,
    ) -> Self {
        Self { name, group, kind, default, help, yaml: None, support: FlagSupport::Effective }
    }

    const fn ignored(name: &'static str) -> Self {
        Self::new(Group::Ignored, name, Kind::Ignored, "", "")
    }

    const fn yaml(mut self, key: &'static str) -> Self {
        self.yaml = Some(key);
        self
    }

    const fn no_effect(mut self, reason: &'static str) -> Self {
        self.support = FlagSupport::NoEffect(reason);
        self
    }

    /// Returns the flag's environment variable: `ETCD_` followed by the uppercase name, with `-` replaced by `_`.
    pub fn variable(&self) -> String {
        format!("ETCD_{}", self.name.to_uppercase().replace('-', "_"))
    }

    /// Whether the flag means true when given without a value.
    pub fn is_switch(&self) -> bool {
        matches!(self.kind, Kind::Bool | Kind::Ignored)
    }

    /// Whether its value must not be shown.
    pub fn is_secret(&self) -> bool {
        matches!(
            self.name,
            "discovery-password" | "discovery-user" | "discovery-token" | "initial-cluster-token"
        )
    }
}

/// All flags, group by group.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    GROUPS.into_iter().flat_map(|(_, flags)| flags)
}

/// Looks up a flag by name.
pub fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}
