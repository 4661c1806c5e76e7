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
//! [`Builder`] adds typed errors, feature gates and an audit log. [`start_cluster`] starts several members that form a
//! cluster.

mod bind;
mod builder;
mod chosen_ports;
mod crashes;
mod embed_cluster;
mod error;
mod former_names;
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
pub use etched_datadir::error::StartError;
pub use etched_member::state::config::{
    AutoCompaction, Config, Feature, Listen, ListenAddress, RootPassword, Tls, TracingConfig,
};
pub use etched_member::state::gate::Gate;
pub use etched_tls::{TlsInfo, Version as TlsVersion};

// These items exist for the `etched` and `etchedutl` binaries. They stay public, but a program that embeds a member
// needs none of them.
#[doc(hidden)]
pub use {
    etched_client::srv::dns::{DnsDiscovery, find_members},
    etched_datadir::error::RestoreError,
    etched_datadir::export::{Export, ExportError, Exported, export},
    etched_datadir::import::ImportError,
    etched_datadir::offline::{Offline, free_beside, store_file},
    etched_datadir::progress::Progress,
    etched_datadir::restore::{Restore, restore},
    etched_datadir::takeover::error::{Ids, TakeOverError},
    etched_datadir::takeover::{EtcdDirectory, check as check_take_over},
    etched_migrate::copy,
    etched_migrate::plan::{Copied, CopyError, CopyPlan},
    etched_mvcc::KvHash,
    etched_net::command_line::show_command_line,
    etched_system::has_window,
    etched_tls::{check_cipher_suites, self_signed},
    preflight::{
        MoveStep, MoveVerdict, check_move, check_older_members, refused_certificates,
        try_memory_lock,
    },
    run::report_damage_on_panic,
    system::disable_huge_pages,
};

pub use builder::{AuditLog, Builder};
pub use embed_cluster::start_cluster;
pub use error::{Error, ErrorKind, MemberError};
#[doc(hidden)]
pub use former_names::*;
pub use run::{Handle, run, start};
