//! Repairs a damaged member with the help of the others.
//!
//! ```text
//! damage: a start fails, a read fails, compare ─┬─ the store: the member keeps its id and its log ──> store
//!                                               └─ the log, or no data: it has forgotten promises ──> join
//! ```
//! The member does not run during a repair, so it neither votes nor answers. Another member helps only after a quorum has
//! confirmed its own state. No file is moved before that, and `files` keeps the damaged ones.

pub mod compare;
pub mod damage;
pub mod files;
pub(crate) mod hasher;
pub mod join;
pub mod protocol;
mod rolling;
pub mod state;
pub mod store;
pub mod survey;

/// The gate for the repair of a store, and for the comparison with other members.
pub const SELF_REPAIR: &str = "SelfRepair";
/// The gate for changes of the membership without a login.
pub const AUTO_JOIN: &str = "AutoJoin";
