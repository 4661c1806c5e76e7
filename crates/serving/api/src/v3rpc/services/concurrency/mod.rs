//! The common part of the lock and election services: a queue of keys under one name.
//!
//! A caller puts the key `name/lease`, and wins the lock or election when no key under `name/` is older. Each waiter
//! watches only its predecessor, so a release wakes one waiter, and waiters win in creation order.
//!
//! The keys are the same as those of clientv3's `concurrency` package, so users of that package and callers of these
//! services can compete for the same name. Errors have the code Unknown, as in etcd, where these services are
//! implemented as clients of the server.

mod cleanup;
mod client;
mod election;
mod key_watch;
mod lock;
mod queue;

pub(crate) use client::Client;
