//! The members of the cluster, its version and its alarms, and the rules for their changes.
//!
//! All of this is replicated: members that have applied the same entries have the same values.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

pub mod conf_change;
pub mod id;
pub mod initial;
pub mod member;
pub mod same_urls;
pub mod state;
pub mod v2store;
pub mod version;
