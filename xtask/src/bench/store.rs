//! The data directory and server that the scenarios of a group share, one scenario at a time.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::server::Server;

/// A quota large enough for tens of millions of keys. The default quota is only 2 GiB.
const LARGE_QUOTA: u64 = 64 << 30;

/// The paths of the prebuilt binaries that a run uses.
pub(super) struct Programs {
    /// The servers, in the order of the table's columns.
    pub(super) servers: [PathBuf; 2],
    /// Our load generator.
    pub(super) load: PathBuf,
    /// etcd's `benchmark` tool.
    pub(super) benchmark: PathBuf,
}

/// A data directory and the server running on it, if any. Dropping it stops the server and deletes the directory.
pub(super) struct Store {
    binary: PathBuf,
    directory: PathBuf,
    server: Option<Server>,
    quota: Option<u64>,
    has_tls: bool,
}

impl Store {
    /// Creates an empty directory at the given path, without starting a server.
    pub(super) fn new(binary: &Path, directory: PathBuf) -> Result<Self, String> {
        std::fs::create_dir_all(&directory)
            .map_err(|error| format!("{}: {error}", directory.display()))?;
        Ok(Self { binary: binary.to_owned(), directory, server: None, quota: None, has_tls: false })
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Returns the directory in which a scenario can keep its own files, next to the data directory.
    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Raises the quota for subsequent starts, so that tens of millions of keys fit.
    pub(super) fn raise_quota(&mut self) {
        self.set_quota(LARGE_QUOTA);
    }

    /// Sets the quota for subsequent starts, in bytes.
    pub(super) fn set_quota(&mut self, bytes: u64) {
        self.quota = Some(bytes);
    }

    /// Enables mutual TLS for subsequent starts, using the certificates that the load generator wrote to the directory.
    pub(super) fn use_tls(&mut self) {
        self.has_tls = true;
    }

    pub(super) fn start(&mut self) -> Result<(), String> {
        self.start_with(&[], 1)
    }

    pub(super) fn start_wrapped(&mut self, wrapper: &[String]) -> Result<(), String> {
        self.start_with(wrapper, 1)
    }

    /// Starts a new cluster with the given number of members.
    pub(super) fn start_cluster(&mut self, members: usize) -> Result<(), String> {
        self.start_with(&[], members)
    }

    /// Replaces the server and its data with a new cluster. Each member is started through `wrapper`, which must `exec`
    /// it.
    pub(super) fn reset_and_start(
        &mut self,
        wrapper: &[String],
        members: usize,
    ) -> Result<(), String> {
        self.server = None;
        let data = self.data_dir();
        std::fs::remove_dir_all(&data).map_err(|error| format!("{}: {error}", data.display()))?;
        self.start_with(wrapper, members)
    }

    fn start_with(&mut self, wrapper: &[String], members: usize) -> Result<(), String> {
        let quota = |bytes| ["env".to_owned(), format!("ETCD_QUOTA_BACKEND_BYTES={bytes}")];
        let wrapper: Vec<String> =
            self.quota.into_iter().flat_map(quota).chain(wrapper.to_vec()).collect();
        let certificates = self.has_tls.then(|| self.directory.clone());
        let server =
            Server::start_wrapped(&wrapper, &self.binary, &self.data_dir(), members, certificates)?;
        self.server = Some(server);
        Ok(())
    }

    pub(super) fn server(&self) -> Result<&Server, String> {
        self.server.as_ref().ok_or_else(|| "no server is running".to_owned())
    }

    pub(super) fn server_mut(&mut self) -> Result<&mut Server, String> {
        self.server.as_mut().ok_or_else(|| "no server is running".to_owned())
    }

    /// Stops the server gracefully, and returns how long that took.
    pub(super) fn stop(&mut self) -> Result<Duration, String> {
        self.server.take().ok_or("no server is running")?.stop()
    }

    /// Kills the server.
    pub(super) fn kill(&mut self) -> Result<Duration, String> {
        self.server.take().ok_or("no server is running")?.kill()
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.server = None;
        // Any leftovers are under the target directory, where the next run ignores them.
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}
