//! The clock and the shared state of a member, with one module per subject. This module starts no work.

pub mod alarms;
pub mod background;
pub mod backlog;
pub mod blocking;
pub mod clock;
pub mod cluster;
mod encoder;
pub mod identity;
pub mod member;
mod on_cancel;
pub mod proposals;
pub mod quotas;
pub mod reads;
pub mod request_id;
pub mod space;
pub(crate) mod timeouts;
