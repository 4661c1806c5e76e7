//! Reads command lines in the same way as cobra, the Go library that etcdutl and etcd's proxies use.
//!
//! ```text
//! words ──Command::select──> Selection ──parse──> ParsedArguments ──get(&Flag<T>)──> T
//!                                └──> usage
//! ```
//! Decision 0211 explains why this is not clap.

mod command;
mod flag;
mod parse;
mod usage;

pub use command::{Command, Search, Selection};
pub use flag::{Flag, FlagSpec, FlagType, HELP, Kind, Value};
pub use parse::{ArgumentError, ParsedArguments};
