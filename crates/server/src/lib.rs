//! The public library: starts, runs and stops a member in this process.
//!
//! ```text
//! client ──> listen ──> etched_net ──> etched_api (requests) ──> etched_member (raft, store)
//! ```
//! The `etched` command calls [`run()`], which serves until SIGTERM or SIGINT. It raises the process's limit on open
//! files.
//!
//! To embed a member in another program, such as a test, call [`start`] and keep the [`Handle`]. The member stops when
//! the handle is dropped:
//!
//! ```
//! use etched_server::Config;
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let dir = tempfile::tempdir()?;
//!     let member = etched_server::start(Config::in_directory(dir.path()))?;
//!     member.ready().await?;
//!     // A client of etcd connects to this URL, for example http://127.0.0.1:40123.
//!     let url = member.client_urls()[0].clone();
//!     assert!(url.starts_with("http://127.0.0.1:"));
//!     Ok(())
//! }
//! ```
//! [`Config`] holds every setting, including the feature gates and the audit log. [`Builder`] is a shorthand for some
//! of its fields. Every failure is an [`Error`] with an [`ErrorKind`]. [`start_cluster`] starts several members that
//! form a cluster.

mod bind;
mod builder;
mod chosen_ports;
mod crashes;
mod embed_cluster;
mod error;
#[cfg(all(test, debug_assertions))]
mod fuzz_tests;
mod grpc_dialer;
mod join_cluster;
mod limits;
mod listen;
mod memory_limit;
mod receive_buffer;
mod repair;
mod run;
#[cfg(all(test, debug_assertions))]
mod service_tests;
#[cfg(test)]
mod stall_tests;
#[cfg(test)]
mod stop_tests;
mod tls_settings;
// The recorded counts are for a debug build, and optimisation would change them.
#[cfg(all(test, debug_assertions))]
mod work_tests;

pub use etched_authentication::{AuthConfig, JwtOptions, TokenKind};
pub use etched_cluster::initial::{ClusterState, Discovery, InitialMember};
pub use etched_cluster::version::ETCD_VERSION;
pub use etched_settings::{
    AuditLog, AutoCompaction, Config, Gate, Gates, JoinSecret, Listen, ListenAddress, RootPassword,
    Tls, TracingConfig,
};
pub use etched_tls::{TlsInfo, Version as TlsVersion};

pub use builder::Builder;
pub use embed_cluster::start_cluster;
pub use error::{Error, ErrorKind};
pub use run::{Handle, report_damage_on_panic, run, start};
