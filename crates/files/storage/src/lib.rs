//! Stores the applied state in a redb file. This is what etcd calls its backend.
//!
//! The WAL makes writes durable. The database file is updated afterwards, so that the WAL can be truncated and startup
//! does not have to replay all of it.
//!
//! ```text
//! flusher -- Commit (state at ONE index) --> Storage --> redb --> Medium (disk, or a test's memory)
//!                                               |
//! readers <-- View (snapshot of last commit) ---'
//! ```
//! Invariants:
//! - Every commit covers the applied index, the membership and all tables. The file therefore always holds the state at
//!   a single raft log index. After a crash, this is the index of the last checkpoint.
//! - Every value has a CRC-32C of its key and contents, which every read verifies. The row counts of a commit are
//!   verified when the file is opened and after every full scan. redb itself does not verify what it reads.
//! - A new file is renamed into place only when it is complete and synced.
//! - Only a checkpoint (a commit with an fsync) makes data durable. Dropping the handle does not.
//!
//! This crate does not use gRPC or raft. It does not decide when to flush, to checkpoint or to compact.
//! `docs/STORAGE_FORMAT.md` describes the on-disk format.
//!
//! | module | purpose |
//! | --- | --- |
//! | `types` | commits, tables, sizes |
//! | `storage` | the database handle, which writes commits and publishes them to readers |
//! | `view` | reads from a snapshot of one commit |
//! | `scan` | reads all records in parallel |
//! | `parallel` | supplies a second thread to `etched_mvcc` |
//! | `file` | one open redb file and its write transactions |
//! | `blocks` | packs records into blocks, marks them as dead, and rewrites the emptiest parts |
//! | `codec` | encodes keys, values and checksums |
//! | `encoded` | records that are encoded before their commit |
//! | `compression` | compresses large records |
//! | `old_formats`, `storage/convert` | read and convert the files of earlier releases |
//! | `storage/clean` | bounds the dead bytes |
//! | `storage/space` | checks that a commit fits on the disk |
//! | `storage/defragment` | copies the live rows into a new file |
//! | `saved_index`, `index_state`, `index_view`, `storage/save_index` | save the key index, for a fast startup |
//! | `replace` | the renames that replace an open file, and the recovery from a crash between them |
//! | `retired` | gradually frees the disk space of a replaced file |
//! | `medium` | abstracts over where the file is stored: on disk or in memory |
//! | `backend` | the interface of an open file, and its translation for redb |
//! | `device` | a real disk: detects a cold page cache, and writes dirty blocks back in file order |
//! | `prefetch` | warms the page cache with concurrent reads |
//! | `pages` | holds a checksum of every page in memory, to detect corruption that hides rows |
//! | `pages/unchanged` | redb's checksums of the pages that existed when the file was opened |
//! | `pages/volume` | buffers writes in memory while the disk is full, and returns free blocks to the volume |
//! | `pages/positions` | where the blocks lie in the file, so that one record can be read without its block |
//! | `pages/write_behind` | writes a new file in large batches on a background thread |
//! | `trees` | verifies redb's branch pages and free lists when the file is opened, and finds the pages in use |
//! | `read_only` | opens a file without changing it |
//! | `guard` | converts redb's errors and panics into one-line errors |

mod backend;
mod blocks;
mod codec;
mod compression;
mod device;
mod encoded;
mod error;
mod file;
#[cfg(test)]
mod fuzz_tests;
mod guard;
mod index_state;
mod index_view;
mod locks;
mod margin;
mod medium;
mod old_formats;
mod pages;
mod parallel;
mod prefetch;
mod read_only;
mod replace;
mod retired;
mod saved_index;
mod scan;
mod storage;
#[cfg(test)]
mod tests;
mod trees;
mod types;
mod view;

pub use backend::StorageBackend;
pub use device::Device;
pub use encoded::EncodedCommit;
pub use error::{Error, Result};
pub use file::is_unclosed;
pub use guard::describe_panic;
pub use margin::release_margin;
pub use medium::{DiskSpace, Medium, ReplacedFile};
pub use parallel::run_on_two_threads;
pub use replace::{locate_store, undo_interrupted_replacement};
pub use retired::RetiredFile;
pub use storage::{COMMIT_BYTES, Defragmentation, IndexStatus, IndexWriter, Storage, record_bytes};
pub use types::{
    Activity, Applied, BlockChecksums, CheckProgress, Commit, ConversionNeeds, Counts, Durability,
    FORMAT_VERSION, FillLimits, Margin, OpenedState, Options, Sizes, Table,
};
pub use view::View;
