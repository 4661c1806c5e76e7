//! Defines every condition that can be wrong with a cluster. Members export those that only they can know, in the
//! metric [`METRIC`], and `etchedutl status` infers the others. This crate detects nothing.
//!
//! `compat-tests/ctl/testdata/conditions.txt` maps each log warning and each alert to these conditions.

mod reasons;

pub use reasons::{Impairment, WaitReason};

/// The gauge that is 1 while a condition holds. Its labels are `condition` and `severity`.
pub const METRIC: &str = "etched_condition";

/// How urgent a condition is. The most severe sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The cluster or a member is not serving, or is about to stop.
    Critical,
    /// An operator should act.
    Warning,
    /// No action is needed.
    Note,
}

impl Severity {
    /// Returns the name that is used in metrics and JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }
}

/// The effect of a condition on `etchedutl status --wait`.
const BLOCKS: bool = true;
const PASSES: bool = false;

macro_rules! conditions {
    ($($name:ident = $id:literal, $severity:ident, $wait:ident, $manual:literal;)*) => {
        /// Something that is wrong with a member or a cluster.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Condition { $(#[doc = concat!("`", $id, "`")] $name),* }

        impl Condition {
            /// Returns the condition with this ID, if this release knows it.
            pub fn parse(id: &str) -> Option<Self> {
                match id { $($id => Some(Self::$name),)* _ => None }
            }

            /// Returns the ID, which never changes after a release.
            pub const fn id(self) -> &'static str {
                match self { $(Self::$name => $id),* }
            }

            /// Returns the usual severity. The manual says when a finding has another one.
            pub const fn severity(self) -> Severity {
                match self { $(Self::$name => Severity::$severity),* }
            }

            /// Whether it is unsafe to stop a member while the condition holds.
            pub const fn blocks_restarts(self) -> bool {
                match self { $(Self::$name => $wait),* }
            }

            /// Returns the section of the manual that has the remedy.
            pub const fn manual(self) -> &'static str {
                match self { $(Self::$name => concat!("docs/", $manual)),* }
            }
        }
    };
}

conditions! {
    NoAnswer = "no-answer", Critical, BLOCKS, "TROUBLESHOOTING.md#a-member-does-not-answer";
    NoQuorum = "no-quorum", Critical, BLOCKS, "TROUBLESHOOTING.md#there-is-no-leader";
    NoLeader = "no-leader", Critical, BLOCKS, "TROUBLESHOOTING.md#there-is-no-leader";
    WritesStalled = "writes-stalled", Critical, BLOCKS, "STATUS.md#critical-findings";
    AlarmNospace = "alarm-nospace", Critical, BLOCKS, "TROUBLESHOOTING.md#nospace";
    AlarmCorrupt = "alarm-corrupt", Critical, BLOCKS, "TROUBLESHOOTING.md#corrupt";
    SeparateClusters = "separate-clusters", Critical, BLOCKS, "STATUS.md#critical-findings";
    MemberListsDiffer = "member-lists-differ", Critical, BLOCKS, "STATUS.md#critical-findings";
    MemberDown = "member-down", Critical, BLOCKS, "TROUBLESHOOTING.md#a-member-does-not-answer";
    MemberHangs = "member-hangs", Critical, BLOCKS, "TROUBLESHOOTING.md#a-member-does-not-answer";
    MemberNotStarted = "member-not-started", Critical, BLOCKS, "STATUS.md#critical-findings";
    MemberCutOff = "member-cut-off", Critical, BLOCKS, "TROUBLESHOOTING.md#the-state-of-a-member";
    MemberStalled = "member-stalled", Critical, BLOCKS, "TROUBLESHOOTING.md#the-state-of-a-member";
    MemberRepairing = "member-repairing", Critical, BLOCKS, "REPAIR.md";
    MemberWaiting = "member-waiting", Critical, BLOCKS, "TROUBLESHOOTING.md#the-state-of-a-member";
    DiskFull = "disk-full", Critical, BLOCKS, "TROUBLESHOOTING.md#one-member-is-full";
    DiskHangs = "disk-hangs", Critical, BLOCKS, "STATUS.md#critical-findings";
    ClientCertificate = "client-certificate", Critical, BLOCKS, "TROUBLESHOOTING.md#tls-errors";
    DirectoryGone = "directory-gone", Critical, BLOCKS, "TROUBLESHOOTING.md#error-messages";
    FileGone = "file-gone", Critical, BLOCKS, "TROUBLESHOOTING.md#a-data-file-was-deleted";
    VersionTooOld = "version-too-old", Critical, BLOCKS, "TROUBLESHOOTING.md#a-member-is-older-than-the-cluster";

    PeerCertificate = "peer-certificate", Warning, BLOCKS, "TROUBLESHOOTING.md#tls-errors";
    ClusterIdMismatch = "cluster-id-mismatch", Warning, BLOCKS, "STATUS.md#warnings";
    VersionIncompatible = "version-incompatible", Warning, BLOCKS, "STATUS.md#warnings";
    LinkBroken = "link-broken", Warning, BLOCKS, "TROUBLESHOOTING.md#a-member-does-not-answer";
    LinkSlow = "link-slow", Warning, PASSES, "TROUBLESHOOTING.md#a-link-loses-packets";
    EndpointUnreachable = "endpoint-unreachable", Warning, PASSES, "STATUS.md#warnings";
    EndpointNotMember = "endpoint-not-member", Warning, PASSES, "STATUS.md#warnings";
    EvenVoters = "even-voters", Warning, PASSES, "STATUS.md#warnings";
    Learner = "learner", Warning, PASSES, "STATUS.md#warnings";
    MemberCatchingUp = "member-catching-up", Warning, BLOCKS, "TROUBLESHOOTING.md#the-state-of-a-member";
    MemberDefragmenting = "member-defragmenting", Warning, BLOCKS, "STATUS.md#warnings";
    ClientPortSilent = "client-port-silent", Warning, BLOCKS, "STATUS.md#warnings";
    MemberSlow = "member-slow", Warning, PASSES, "FAILOVER.md#slow-networks-and-slow-disks";
    CertificateExpires = "certificate-expires", Warning, PASSES, "CERTIFICATES.md#renew-the-certificates";
    CertificateRefused = "certificate-refused", Warning, BLOCKS, "CERTIFICATES.md#changed-files";
    RenewalMissing = "renewal-missing", Warning, PASSES, "STATUS.md#warnings";
    DiskSlow = "disk-slow", Warning, PASSES, "TROUBLESHOOTING.md#the-disk-is-slow";
    DiskLow = "disk-low", Warning, PASSES, "TROUBLESHOOTING.md#the-disk-is-full";
    QuotaNear = "quota-near", Warning, PASSES, "TROUBLESHOOTING.md#nospace";
    PrefixQuotaNear = "prefix-quota-near", Warning, PASSES, "TEAMS.md#limit-a-prefix";
    PrefixQuotasUnreadable = "prefix-quotas-unreadable", Warning, PASSES, "TEAMS.md#limit-a-prefix";
    PrefixQuotasUnenforced = "prefix-quotas-unenforced", Warning, PASSES, "TEAMS.md#limit-a-prefix";
    SettingsDiffer = "settings-differ", Warning, PASSES, "CLUSTERS.md#settings-for-all-members";
    ClientLockout = "client-lockout", Warning, PASSES, "CERTIFICATES.md#clients-that-would-be-locked-out";
    NoCompaction = "no-compaction", Warning, PASSES, "OPERATIONS.md#compaction";
    ClientFlood = "client-flood", Warning, PASSES, "STATUS.md#warnings";
    ClockDrift = "clock-drift", Warning, PASSES, "STATUS.md#warnings";
    OpenFilesLow = "open-files-low", Warning, PASSES, "STATUS.md#warnings";
    AuditLinesDropped = "audit-lines-dropped", Warning, PASSES, "STATUS.md#warnings";
    VersionUnsafe = "version-unsafe", Warning, PASSES, "STATUS.md#warnings";
    ClientPortUnreachable = "client-port-unreachable", Warning, BLOCKS, "TROUBLESHOOTING.md#a-member-does-not-answer";
    TokenRefused = "token-refused", Warning, BLOCKS, "TROUBLESHOOTING.md#a-token-is-refused";
    TokenKeysUnusable = "token-keys-unusable", Warning, BLOCKS, "TROUBLESHOOTING.md#a-token-is-refused";
    CrashesRepeated = "crashes-repeated", Warning, BLOCKS, "TROUBLESHOOTING.md#members-crash";
    LeaderUnstable = "leader-unstable", Warning, PASSES, "TROUBLESHOOTING.md#there-is-no-leader";
    ForceNewCluster = "force-new-cluster", Warning, BLOCKS, "TROUBLESHOOTING.md#a-member-still-has-force-new-cluster";
    MembersForcedOut = "members-forced-out", Warning, BLOCKS, "TROUBLESHOOTING.md#force-new-cluster-removed-running-members";
    WalCannotGrow = "wal-cannot-grow", Warning, BLOCKS, "STATUS.md#warnings";
    MemoryLow = "memory-low", Warning, PASSES, "LIMITS.md#memory-budgets";
    UnknownCondition = "unknown-condition", Warning, BLOCKS, "STATUS.md#warnings";

    MemberRepaired = "member-repaired", Note, PASSES, "REPAIR.md#after-a-repair";
    FilesKept = "files-kept", Note, PASSES, "REPAIR.md#kept-files";
    RestartsRepeated = "restarts-repeated", Note, PASSES, "TROUBLESHOOTING.md#a-member-keeps-restarting";
    ContactedByOtherCluster = "contacted-by-other-cluster", Warning, PASSES, "RESTORE.md#old-members-have-returned";
    SettingIgnored = "setting-ignored", Note, PASSES, "TROUBLESHOOTING.md#a-member-does-not-answer";
    ClientUrlShared = "client-url-shared", Note, PASSES, "STATUS.md#notes";
    VersionsDiffer = "versions-differ", Note, PASSES, "STATUS.md#notes";
    DowngradeEnabled = "downgrade-enabled", Note, PASSES, "STATUS.md#notes";
    RequestsRefused = "requests-refused", Note, PASSES, "LIMITS.md";
    WatchersBehind = "watchers-behind", Note, PASSES, "TEAMS.md#find-who-does-what";
    FsyncDisabled = "fsync-disabled", Note, PASSES, "STATUS.md#notes";
    AuthDisabled = "auth-disabled", Note, PASSES, "CERTIFICATES.md#users";
    DatabaseFragmented = "database-fragmented", Note, PASSES, "OPERATIONS.md#automatic-maintenance";
}
