//! The failpoint names. Each failpoint is placed at the point in etched that corresponds to its position in etcd.

macro_rules! failpoints {
    ($($(#[$comment:meta])* $variant:ident = $name:literal,)*) => {
        /// A point in the code at which a test can kill or delay the server.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Failpoint {
            $($(#[$comment])* $variant,)*
        }

        impl Failpoint {
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The name in etcd.
            pub(crate) const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

failpoints! {
    /// Records are written to the WAL, but not yet fsynced.
    WalBeforeSync = "walBeforeSync",
    /// The WAL records are fsynced.
    WalAfterSync = "walAfterSync",
    /// Entries and the hard state are about to be written to the WAL.
    RaftBeforeSave = "raftBeforeSave",
    /// The entries and the hard state are in the WAL, but have not been acknowledged.
    RaftAfterSave = "raftAfterSave",
    /// A leader is about to send its messages.
    RaftBeforeLeaderSend = "raftBeforeLeaderSend",
    /// A non-leader is about to send its messages.
    RaftBeforeFollowerSend = "raftBeforeFollowerSend",
    /// The database file of a received snapshot is complete. The WAL has no snapshot record for it yet.
    RaftBeforeSaveSnap = "raftBeforeSaveSnap",
    /// The WAL contains the record for a received snapshot, but not yet the commit index that makes the record valid.
    RaftAfterSaveSnap = "raftAfterSaveSnap",
    /// The member is about to restart in order to install a received snapshot.
    RaftBeforeApplySnap = "raftBeforeApplySnap",
    /// The database from a received snapshot is about to replace the old database.
    ApplyBeforeOpenSnapshot = "applyBeforeOpenSnapshot",
    /// The database from a received snapshot has replaced the old database. The directory is not yet synced.
    RaftAfterApplySnap = "raftAfterApplySnap",
    /// A received snapshot is installed, and the files of other snapshots are removed.
    RaftAfterWalRelease = "raftAfterWALRelease",
    /// An entry with a request is about to be applied.
    BeforeApplyOneEntryNormal = "beforeApplyOneEntryNormal",
    /// A membership change is about to be applied.
    BeforeApplyOneConfChange = "beforeApplyOneConfChange",
    /// A write transaction on the database file is about to begin.
    BeforeStartDbTxn = "beforeStartDBTxn",
    /// A write transaction on the database file has begun.
    AfterStartDbTxn = "afterStartDBTxn",
    /// The transaction contains the changes, but not yet the applied index.
    CommitBeforePreCommitHook = "commitBeforePreCommitHook",
    /// The transaction contains both the changes and the applied index.
    CommitAfterPreCommitHook = "commitAfterPreCommitHook",
    /// The transaction is about to be committed.
    BeforeCommit = "beforeCommit",
    /// The transaction is committed.
    AfterCommit = "afterCommit",
    /// Readers are about to see a commit.
    BeforeWritebackBuf = "beforeWritebackBuf",
    /// Readers see the commit.
    AfterWritebackBuf = "afterWritebackBuf",
    /// The compaction revision is about to be written to the database file.
    CompactBeforeCommitScheduledCompact = "compactBeforeCommitScheduledCompact",
    /// The compaction revision has been written to the database file.
    CompactAfterCommitScheduledCompact = "compactAfterCommitScheduledCompact",
    /// A batch of compacted records is about to be deleted from the database file.
    CompactBeforeCommitBatch = "compactBeforeCommitBatch",
    /// The batch of compacted records has been deleted.
    CompactAfterCommitBatch = "compactAfterCommitBatch",
    /// The compaction is about to be marked as finished in the database file.
    CompactBeforeSetFinishedCompact = "compactBeforeSetFinishedCompact",
    /// The compaction has been marked as finished in the database file.
    CompactAfterSetFinishedCompact = "compactAfterSetFinishedCompact",
    /// Defragmentation has created the new database file, which is still empty.
    DefragBeforeCopy = "defragBeforeCopy",
    /// Defragmentation has finished the new database file, which is about to replace the old file.
    DefragBeforeRename = "defragBeforeRename",
    /// A watch stream is about to send responses.
    BeforeSendWatchResponse = "beforeSendWatchResponse",
}
