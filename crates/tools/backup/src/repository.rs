//! The storage behind a backup: a local directory or an object store bucket. Compresses and encrypts objects on write.

use std::collections::HashMap;
use std::fs::DirBuilder;
use std::future::ready;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectStore, ObjectStoreExt as _};
use prost::Message as _;

use crate::cloud;
use crate::encryption::{Encryption, read_note};
use crate::error::Error;
use crate::format::{self, CONTENT_BYTES_MAX, Fingerprint};
use crate::listing::{self, Object};
use crate::location::{Location, redact};
use crate::names::{checksum_from_name, with_checksum};

/// An object that was just stored.
pub(crate) struct StoredObject {
    pub(crate) bytes: u64,
    /// The checksum that is appended to the name of an encrypted object.
    pub(crate) checksum: Option<u32>,
}

/// Sizes and ETags, keyed by object name.
type Versions = HashMap<String, (u64, Option<String>)>;

/// A store of named objects. Each object is written atomically.
#[derive(Debug, Clone)]
pub struct Repository {
    /// The location as the user wrote it.
    name: String,
    store: Arc<dyn ObjectStore>,
    /// The root directory, if the repository is not a bucket.
    root: Option<PathBuf>,
    /// A hint that is appended to every error from the object store.
    hint: &'static str,
    encryption: Arc<Encryption>,
    /// The objects that this process has stored or verified. A running backup evicts entries that it no longer needs.
    verified: Arc<Mutex<Versions>>,
}

impl Repository {
    /// Opens a directory or a URL such as `s3://bucket/prefix`. Credentials are read from the same environment
    /// variables that the provider's tools use. Creates the directory if `create` is set.
    ///
    /// # Errors
    /// [`Error::BadLocation`], [`Error::Settings`], [`Error::Empty`].
    pub fn open(name: &str, create: bool) -> Result<Self, Error> {
        let failed = |reason: String| Error::Settings { repository: name.to_owned(), reason };
        let location = Location::parse(name);
        match location.map_err(|reason| Error::BadLocation { repository: redact(name), reason })? {
            Location::Bucket(url, scheme, prefix) => {
                let (store, hint) = cloud::open(&url, &scheme).map_err(failed)?;
                Ok(Self { hint, ..Self::new(name, Arc::new(PrefixStore::new(store, prefix))) })
            }
            Location::Directory(directory) => {
                if create {
                    // A backup contains all of the cluster's secrets.
                    let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
                    created.map_err(|error| failed(error.to_string()))?;
                }
                let metadata = listing::if_present(&directory, directory.metadata());
                if !metadata
                    .map_err(|error| failed(error.to_string()))?
                    .is_some_and(|found| found.is_dir())
                {
                    return Err(Error::Empty(name.to_owned()));
                }
                let root = directory.canonicalize().map_err(|error| failed(error.to_string()))?;
                let store = LocalFileSystem::new_with_prefix(&root);
                let store = store.map_err(|error| failed(error.to_string()))?;
                let store = Arc::new(store.with_fsync(true).with_automatic_cleanup(true));
                Ok(Self { root: Some(root), ..Self::new(name, store) })
            }
        }
    }

    pub(crate) fn new(name: &str, store: Arc<dyn ObjectStore>) -> Self {
        let (encryption, verified) = Default::default();
        Self { name: name.to_owned(), store, root: None, hint: "", encryption, verified }
    }

    /// Returns the same repository, configured with these encryption keys.
    #[must_use]
    pub fn with_encryption(self, encryption: Encryption) -> Self {
        Self { encryption: Arc::new(encryption), ..self }
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn encryption(&self) -> &Encryption {
        &self.encryption
    }

    /// Compresses, encrypts and stores an object. After an error the object may or may not exist, and the call can be
    /// retried. The fingerprint remains readable without a key.
    pub(crate) async fn put(
        &self,
        name: &str,
        content: &[u8],
        fingerprint: Option<&Fingerprint>,
    ) -> Result<StoredObject, Error> {
        if !self.encryption.encrypts() {
            return self.put_plain(name, content).await;
        }
        let object = format::pack(content).map_err(|reason| Error::damaged(name, reason))?;
        let note = fingerprint.map(Fingerprint::encode_to_vec).unwrap_or_default();
        let encrypted = self.encryption.encrypt(&object, &note)?;
        drop(object);
        let checksum = Some(crc32c::crc32c(&encrypted));
        let bytes = self.put_bytes(with_checksum(name, checksum), encrypted).await?;
        Ok(StoredObject { bytes, checksum })
    }

    /// Stores an object without encrypting it. The contents must not include secrets.
    pub(crate) async fn put_plain(
        &self,
        name: &str,
        content: &[u8],
    ) -> Result<StoredObject, Error> {
        let object = format::pack(content).map_err(|reason| Error::damaged(name, reason))?;
        Ok(StoredObject { bytes: self.put_bytes(name.to_owned(), object).await?, checksum: None })
    }

    async fn put_bytes(&self, name: String, object: Vec<u8>) -> Result<u64, Error> {
        let bytes = object.len() as u64;
        let put = self.store.put(&Path::from(&*name), object.into()).await;
        let e_tag = put.map_err(|error| self.storage_error(error))?.e_tag;
        self.lock_verified().insert(name, (bytes, e_tag.map(unquoted)));
        Ok(bytes)
    }

    /// Removes an object, which may already be gone.
    pub(crate) async fn delete(&self, name: &str) -> Result<(), Error> {
        self.lock_verified().remove(name);
        match self.store.delete(&Path::from(name)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.storage_error(error)),
        }
    }

    /// Returns an object's raw bytes, verifying the checksum if it is encrypted.
    pub(crate) async fn get_raw(&self, name: &str) -> Result<Bytes, Error> {
        let response = self.store.get(&Path::from(name)).await;
        let response = response.map_err(|error| match error {
            object_store::Error::NotFound { .. } => Error::Missing { name: name.to_owned() },
            error => self.storage_error(error),
        })?;
        if response.meta.size > CONTENT_BYTES_MAX as u64 {
            return Err(Error::damaged(name, "it is too large"));
        }
        let object = response.bytes().await.map_err(|error| self.storage_error(error))?;
        if checksum_from_name(name).is_some_and(|checksum| checksum != crc32c::crc32c(&object)) {
            return Err(Error::damaged(name, "its checksum is wrong"));
        }
        Ok(object)
    }

    /// Returns an object's decrypted and decompressed contents.
    pub(crate) async fn get(&self, name: &str) -> Result<Bytes, Error> {
        let mut object = self.get_raw(name).await?;
        if checksum_from_name(name).is_some() {
            object = self.encryption.decrypt(name, &object)?.into();
        }
        format::unpack(&object).map(Bytes::from).map_err(|reason| Error::damaged(name, reason))
    }

    /// Whether the object is unencrypted or a secret key is configured, so that [`get`](Self::get) should work
    /// regardless of which process wrote it.
    pub(crate) fn can_read(&self, name: &str) -> bool {
        checksum_from_name(name).is_none() || self.encryption.has_identity()
    }

    /// Reads the fingerprint from the unencrypted header of an encrypted object.
    pub(crate) async fn fingerprint(&self, name: &str) -> Result<Option<Fingerprint>, Error> {
        let note = read_note(&self.get_raw(name).await?);
        Ok(note.and_then(|note| Fingerprint::decode(&*note).ok()))
    }

    /// Reads an object and decodes it as a protobuf message.
    pub(crate) async fn read<M: prost::Message + Default>(&self, name: &str) -> Result<M, Error> {
        M::decode(self.get(name).await?).map_err(|error| Error::damaged(name, error))
    }

    /// Lists all objects in a directory, recursively.
    pub(crate) async fn objects(&self, directory: &str) -> Result<Vec<Object>, Error> {
        self.objects_named(directory, |_| true).await
    }

    /// Like [`Self::objects`], but holds only the objects in memory whose file name `keep` accepts.
    pub(crate) async fn objects_named(
        &self,
        directory: &str,
        keep: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<Vec<Object>, Error> {
        if let Some(root) = self.root.clone() {
            let directory = directory.to_owned();
            return self.blocking(move || listing::files(&root, &directory, &keep)).await;
        }
        let listed = self.store.list(Some(&Path::from(directory)));
        let kept =
            listed.try_filter(move |object| ready(object.location.filename().is_none_or(&keep)));
        let objects = kept.map_ok(|object| Object {
            name: object.location.into(),
            bytes: object.size,
            stored: object.last_modified.timestamp_millis(),
            e_tag: object.e_tag.map(unquoted),
        });
        objects.try_collect().await.map_err(|error| self.storage_error(error))
    }

    /// Returns the top-level directories, and whether there are any top-level objects.
    pub(crate) async fn directories(&self) -> Result<(Vec<String>, bool), Error> {
        // Ignore directory markers. "Create folder" in a storage browser creates an object named like the prefix, and
        // some tools add an empty file instead.
        let is_marker =
            |name: &str| matches!(name, ".keep" | ".bzEmpty" | ".emptyFolderPlaceholder");
        if let Some(root) = self.root.clone() {
            let top = self.blocking(move || listing::entries(&root, &|_| true)).await?;
            let has_objects = top.iter().any(|(name, entry)| !entry.is_dir() && !is_marker(name));
            let names = top.into_iter().filter(|(_, entry)| entry.is_dir()).map(|(name, _)| name);
            return Ok((names.collect(), has_objects));
        }
        let top = self
            .store
            .list_with_delimiter(None)
            .await
            .map_err(|error| self.storage_error(error))?;
        let names = top.common_prefixes.iter().filter_map(|path| path.filename());
        let mut objects = top.objects.iter().filter_map(|object| object.location.filename());
        Ok((names.map(str::to_owned).collect(), !objects.all(is_marker)))
    }

    /// Checks whether an object exists by fetching it, so that the result does not depend on a listing.
    pub(crate) async fn exists(&self, name: &str) -> Result<bool, Error> {
        match self.get_raw(name).await {
            Ok(_) | Err(Error::Damaged { .. }) => Ok(true),
            Err(Error::Missing { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let result =
            tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| {
            self.storage_error(object_store::Error::Generic {
                store: "directory",
                source: error.into(),
            })
        })
    }

    /// Whether an object has changed since this process stored or verified it, or `None` if the process has done
    /// neither.
    pub(crate) fn has_changed(&self, object: &Object) -> Option<bool> {
        let verified = self.lock_verified();
        let (bytes, e_tag) = verified.get(&object.name)?;
        let e_tags = e_tag.as_ref().zip(object.e_tag.as_ref());
        Some(*bytes != object.bytes || e_tags.is_some_and(|(cached, current)| cached != current))
    }

    pub(crate) fn mark_verified(&self, object: &Object) {
        self.lock_verified().insert(object.name.clone(), (object.bytes, object.e_tag.clone()));
    }

    /// Removes the matching names from the cache of verified objects.
    pub(crate) fn evict_verified(&self, is_obsolete: impl Fn(&str) -> bool) {
        self.lock_verified().retain(|name, _| !is_obsolete(name));
    }

    fn lock_verified(&self) -> MutexGuard<'_, Versions> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn storage_error(&self, error: object_store::Error) -> Error {
        Error::Storage { repository: self.name.clone(), error: error.into(), hint: self.hint }
    }
}

/// Strips the quotes from an ETag, because listings may return it with or without them.
fn unquoted(e_tag: String) -> String {
    e_tag.trim_matches('"').to_owned()
}
