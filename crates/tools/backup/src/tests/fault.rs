//! An object store that stops working at a chosen step, as if its client was killed.

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

/// A local object store that fails after a given number of writes.
#[derive(Debug)]
pub(super) struct Killed {
    pub(super) directory: LocalFileSystem,
    /// Number of writes remaining.
    pub(super) remaining_writes: AtomicUsize,
    /// Whether the failing write still stores its object, although the writer receives an error.
    pub(super) stores_last: bool,
}

impl fmt::Display for Killed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.directory.fmt(f)
    }
}

#[async_trait]
impl ObjectStore for Killed {
    async fn put_opts(
        &self,
        at: &Path,
        object: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let remaining_writes = self.remaining_writes.load(Ordering::Relaxed);
        if remaining_writes > 0 {
            self.remaining_writes.store(remaining_writes - 1, Ordering::Relaxed);
        }
        if remaining_writes > 1 || (remaining_writes == 1 && self.stores_last) {
            let put = self.directory.put_opts(at, object, options).await;
            if remaining_writes > 1 {
                return put;
            }
        }
        Err(Error::Generic { store: "test", source: "killed".into() })
    }

    async fn put_multipart_opts(
        &self,
        at: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.directory.put_multipart_opts(at, options).await
    }

    async fn get_opts(&self, at: &Path, options: GetOptions) -> Result<GetResult> {
        self.directory.get_opts(at, options).await
    }

    fn delete_stream(
        &self,
        objects: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.directory.delete_stream(objects)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.directory.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.directory.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.directory.copy_opts(from, to, options).await
    }
}
