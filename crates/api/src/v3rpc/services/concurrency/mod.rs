//! The common part of the lock and election services: keys under one name, whose owners wait for their turn.
//!
//! A caller puts the key `name/lease`. It has its turn when no key under `name/` is older. A waiter only watches the
//! one before it, so the end of one wakes one, and turns come in the order of creation.
//!
//! The keys are those that etcd's clients make by themselves (`concurrency` of clientv3), so both can compete for one
//! name. Refusals have the code Unknown, as in etcd, where these services are clients of the server.

mod cleanup;
mod client;
mod election;
mod lock;
mod queue;
mod watching;

pub use cleanup::resume_cleanups;
pub(crate) use client::Client;
