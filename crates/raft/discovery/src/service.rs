//! The interface for reading and writing keys in the etcd cluster that acts as the discovery service.

/// The reason why a request to the discovery service has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct ServiceError(pub(super) String);

/// A key-value pair stored in the discovery service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct KeyValue {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) create_revision: i64,
}

/// The requests to the discovery service.
pub(super) trait DiscoveryService {
    /// Reads all keys that start with `key` if `prefix` is set, and otherwise only `key` itself.
    async fn get(&mut self, key: &str, prefix: bool) -> Result<Vec<KeyValue>, ServiceError>;

    async fn put(&mut self, key: &str, value: &str) -> Result<(), ServiceError>;
}
