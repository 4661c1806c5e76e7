//! Logging in etcd's formats: one JSON object per line, or tab-separated text for the console.
//!
//! ```text
//! tracing event --> level, origin --> sampler --> encoder (json | console) --> writer --> every output
//! ```
//!
//! An event is encoded as follows:
//! - The message becomes `msg`. The other fields follow in order, under their own names.
//! - A `level` field of "fatal" or "panic" raises an error event to that etcd level.
//! - An explicit target (`target: "raft"`) becomes `logger`.
//! - `caller` is the source file with its parent directory (`server/listen.rs:12`).
//! - A debug-formatted list of strings becomes a JSON array.
//! - The credentials of URLs are hidden, wherever they appear.
//! - An event can pass any number of additional fields, already encoded as JSON, in a field named `fields`. This is
//!   needed because a tracing event has at most 32 fields.
//!
//! Events from third-party crates are logged only at warn level and above. Spans are not used. Unlike in etcd, errors
//! carry no stack trace.

#![allow(missing_docs, reason = "an internal crate: what a name says needs no line")]

mod audit;
mod encode;
mod journal;
mod output;
mod rotate;
mod subscriber;
mod writer;

pub use audit::AuditOptions;
pub use output::{Output, OutputError};
pub use rotate::Rotation;
pub use subscriber::{LogSubscriber, Options};

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// One JSON object per line.
    Json,
    /// Time, level, caller and message separated by tabs, fields as JSON at the end.
    Console,
}

/// The severity of a line; zap's levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Details for troubleshooting.
    Debug,
    /// Normal operation.
    Info,
    /// A possible problem.
    Warn,
    /// A failure.
    Error,
    /// A violated invariant.
    Panic,
    /// The last line before the process ends.
    Fatal,
}

impl Level {
    /// Parses a level name, ignoring case.
    pub fn parse(name: &str) -> Option<Self> {
        Some(match name.to_ascii_lowercase().as_str() {
            "debug" => Self::Debug,
            "info" | "" => Self::Info,
            "warn" | "warning" => Self::Warn,
            "error" => Self::Error,
            "dpanic" | "panic" => Self::Panic,
            "fatal" => Self::Fatal,
            _ => return None,
        })
    }

    /// Returns the level's name as it appears in a JSON line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
            Self::Error => "error",
            Self::Panic => "panic",
            Self::Fatal => "fatal",
        }
    }
}
