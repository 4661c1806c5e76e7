//! The names of the failpoints. Each one is at the place in etched that matches its place in etcd.

macro_rules! failpoints {
    ($($(#[$comment:meta])* $variant:ident = $name:literal,)*) => {
        /// A place at which a test can end or delay the server.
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
    /// The log has written records, and has not synced them.
    WalBeforeSync = "walBeforeSync",
    /// The log has synced its records.
    WalAfterSync = "walAfterSync",
    /// Entries and the hard state are about to go to the log.
    RaftBeforeSave = "raftBeforeSave",
    /// The log has the entries and the hard state. Nobody knows that yet.
    RaftAfterSave = "raftAfterSave",
    /// A leader is about to send its messages.
    RaftBeforeLeaderSend = "raftBeforeLeaderSend",
    /// A member that does not lead is about to send its messages.
    RaftBeforeFollowerSend = "raftBeforeFollowerSend",
    /// The store of a received snapshot is complete. The log has no mark for it.
    RaftBeforeSaveSnap = "raftBeforeSaveSnap",
    /// The log has the mark of a received snapshot, and no commit index that makes it valid.
    RaftAfterSaveSnap = "raftAfterSaveSnap",
    /// The member is about to restart on a received snapshot.
    RaftBeforeApplySnap = "raftBeforeApplySnap",
    /// The store of a received snapshot is about to replace the old store.
    ApplyBeforeOpenSnapshot = "applyBeforeOpenSnapshot",
    /// The store of a received snapshot has replaced the old store. The directory is not synced.
    RaftAfterApplySnap = "raftAfterApplySnap",
    /// A received snapshot is installed, and the files of other snapshots are removed.
    RaftAfterWalRelease = "raftAfterWALRelease",
    /// An entry with a request is about to be applied.
    BeforeApplyOneEntryNormal = "beforeApplyOneEntryNormal",
    /// A membership change is about to be applied.
    BeforeApplyOneConfChange = "beforeApplyOneConfChange",
    /// A write transaction of the store's file is about to begin.
    BeforeStartDbTxn = "beforeStartDBTxn",
    /// That transaction has begun.
    AfterStartDbTxn = "afterStartDBTxn",
    /// The transaction has the changes, and not the applied index.
    CommitBeforePreCommitHook = "commitBeforePreCommitHook",
    /// The transaction has the applied index too.
    CommitAfterPreCommitHook = "commitAfterPreCommitHook",
    /// The transaction is about to be committed.
    BeforeCommit = "beforeCommit",
    /// The transaction is committed.
    AfterCommit = "afterCommit",
    /// Readers are about to see a commit.
    BeforeWritebackBuf = "beforeWritebackBuf",
    /// Readers see the commit.
    AfterWritebackBuf = "afterWritebackBuf",
    /// The revision of a compaction is about to go to the file.
    CompactBeforeCommitScheduledCompact = "compactBeforeCommitScheduledCompact",
    /// The file has the revision of the compaction.
    CompactAfterCommitScheduledCompact = "compactAfterCommitScheduledCompact",
    /// The file is about to lose some compacted records.
    CompactBeforeCommitBatch = "compactBeforeCommitBatch",
    /// The file has lost these records.
    CompactAfterCommitBatch = "compactAfterCommitBatch",
    /// The file is about to be told that a compaction is complete.
    CompactBeforeSetFinishedCompact = "compactBeforeSetFinishedCompact",
    /// The file says that the compaction is complete.
    CompactAfterSetFinishedCompact = "compactAfterSetFinishedCompact",
    /// The new file of a defragmentation exists, and is empty.
    DefragBeforeCopy = "defragBeforeCopy",
    /// The new file is complete, and is about to replace the old one.
    DefragBeforeRename = "defragBeforeRename",
    /// A watch stream is about to send responses.
    BeforeSendWatchResponse = "beforeSendWatchResponse",
}
