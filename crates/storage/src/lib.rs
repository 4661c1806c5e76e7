//! Stores the applied state in a redb file. This is what etcd calls its backend.
//!
//! The log makes writes durable. This file is filled later, so that the log can be shortened and a start does not
//! replay all of it.
//!
//! ```text
//! flusher -- Commit (state at ONE index) --> Storage --> redb --> Medium (disk, or a test's memory)
//!                                               |
//! readers <-- View (the last commit, fixed) ----'
//! ```
//! Invariants:
//! - Every commit has the applied index, the membership and all tables. So the file always has the state at one index
//!   of the log. After a crash, this is the index of the last checkpoint.
//! - Every value has a CRC-32C over its key and itself, which every read verifies. The row counts of a commit are
//!   verified when the file is opened and after every full scan. redb itself does not verify what it reads.
//! - A file gets its name only when it is complete and synced.
//! - Only a checkpoint makes data durable. Dropping the handle does not.
//!
//! This crate does not use gRPC or raft. It does not decide when to flush, to checkpoint or to compact.
//! `docs/STORAGE_FORMAT.md` describes the bytes.
//!
//! | file | what |
//! | --- | --- |
//! | `types` | commits, tables, sizes |
//! | `storage` | the handle: commit, publish |
//! | `view` | reading |
//! | `scan` | reading everything, with several threads |
//! | `file` | one open redb file and its write transactions |
//! | `removal` | removes records, and leaves full pages |
//! | `codec` | keys, values, checksums |
//! | `encoded` | records that are encoded before their commit |
//! | `packed` | large records in less space |
//! | `parts` | records that are larger than a page |
//! | `storage/space` | is there space for a commit |
//! | `storage/defragment` | a new file for the live rows |
//! | `saved_index`, `index_state`, `index_view`, `storage/save_index` | the key index in the file, for a fast start |
//! | `replace` | the renames that replace an open file, and the recovery from a crash between them |
//! | `retired` | the file that was replaced, given back in steps |
//! | `medium` | where the file lies |
//! | `device` | a real disk: notices a cold page cache, and writes back in order |
//! | `prefetch` | many reads at a time |
//! | `pages` | a checksum of every page in memory, so that nothing vanishes unseen |
//! | `pages/unchanged` | redb's checksums of the pages that were there at the open |
//! | `pages/volume` | writes that find no space wait in memory; free blocks go back to the volume |
//! | `page_count` | the bytes in use |
//! | `pages/write_behind` | writes a new file in large pieces, on a thread of its own |
//! | `trees` | redb's checksums of branches and of its lists of free pages, verified at an open; the pages in use |
//! | `read_only` | opens a file without changing it |
//! | `guard` | errors and panics of redb as one line |

mod codec;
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
mod packed;
mod page_count;
mod pages;
mod parts;
mod prefetch;
mod read_only;
mod removal;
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

pub use device::Device;
pub use encoded::EncodedCommit;
pub use error::{Error, Result};
pub use file::is_unclosed;
pub use guard::describe_panic;
pub use margin::release_margin;
pub use medium::{DiskSpace, Medium, ReplacedFile};
/// An open file of a [`Medium`]. This is redb's own trait.
pub use redb::StorageBackend;
pub use replace::{locate_store, undo_interrupted_replacement};
pub use retired::RetiredFile;
pub use storage::{COMMIT_BYTES, Defragmentation, IndexStatus, IndexWriter, Storage, record_bytes};
pub use types::{
    Applied, BlockChecksums, CheckProgress, Commit, Counts, Durability, FORMAT_VERSION, FillLimits,
    Margin, OpenedState, Options, Sizes, Table,
};
pub use view::View;
