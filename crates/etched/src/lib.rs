//! The `etched` command: reads the settings with `etched_server_flags`, opens the log, and starts the server.
//!
//! The exit codes are etcd's: 0 for help and version, 2 for an argument that does not parse, and 1 for any other
//! failure to start. `proxies` implements the subcommands `gateway` and `grpc-proxy`, which have their own flags.

pub mod banner;
pub mod command;
pub mod help;
mod image;
pub mod manual;
mod proxies;
mod signals;
pub mod start;
mod starting;
mod terminal;
pub mod texts;

pub use etched_server_flags::settings::Settings;
