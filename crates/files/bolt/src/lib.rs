//! Reads and writes bbolt files, the format of etcd's databases and snapshots.
//!
//! ```text
//! file ──> Database ──> Bucket ──> Entries        (pages are read on demand, and checked before use)
//! Builder::measure, Builder::write ──> file       (written sequentially, page by page)
//! ```
//! Invariants:
//! - No input file causes a panic or an endless traversal, or needs more memory than the pages on one root-to-leaf
//!   path.
//! - Every file that this crate writes is accepted by its reader, by bbolt's own check and by etcd.
//!
//! This crate is independent of etched's own storage, and takes no locks.
//!
//! | module | contents |
//! | --- | --- |
//! | `layout` | the binary layout of headers, elements and meta pages |
//! | `source` | positional reads |
//! | `database` | an open file |
//! | `node` | one validated page |
//! | `bucket` | key lookup and iteration |
//! | `check` | the integrity check of a whole file |
//! | `tree`, `writer` | writing |
//! | `etcd` | the contents of etcd's buckets |
//! | `snapshot` | the trailing hash, and the summary that `etcdutl snapshot status` prints |

mod bucket;
mod check;
mod database;
mod error;
mod layout;
mod node;
mod source;
mod tree;
mod writer;

pub mod etcd;
pub mod snapshot;

pub use bucket::{Bucket, Entries, Entry};
pub use database::Database;
pub use error::{Error, Result};
pub use source::Source;
pub use writer::{Builder, Layout};
