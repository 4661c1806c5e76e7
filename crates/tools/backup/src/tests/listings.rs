//! Tests with incomplete or stale listings.

use std::fmt;
use std::fs::{File, remove_file};
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use etched_mvcc::Revision;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use tempfile::TempDir;

use super::cluster::Cluster;
use super::fault::Killed;
use super::{NAME, directory, objects, open, run, time};
use crate::notes::Note;
use crate::prune::prune_at;
use crate::{
    BaseWriter, Gap, Millis, Repository, Retention, TimelineName, Writer, verify, verify_base,
    verify_timeline,
};

const NEXT: TimelineName = TimelineName { serial: 2, ..NAME };

/// A directory whose listings omit every object whose name contains `hidden`.
#[derive(Debug)]
struct Hiding {
    directory: LocalFileSystem,
    hidden: String,
}

impl fmt::Display for Hiding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.directory.fmt(f)
    }
}

#[async_trait]
impl ObjectStore for Hiding {
    async fn put_opts(
        &self,
        at: &Path,
        object: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.directory.put_opts(at, object, options).await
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
        let hidden = self.hidden.clone();
        self.directory
            .list(prefix)
            .try_filter(move |object| ready(!object.location.as_ref().contains(&hidden)))
            .boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.directory.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.directory.copy_opts(from, to, options).await
    }
}

/// Returns a revision's timestamp, at two revisions per day.
fn at(revision: i64) -> Millis {
    time(0) + revision * 12 * 3_600_000
}

/// Creates two timelines, with revisions 10 to 19 and 20 to 29. Each timeline has two bases, and one piece per
/// revision.
async fn ten_day_backup() -> (TempDir, Repository) {
    let (directory, repository) = directory();
    let cluster = Cluster::new(30);
    for (name, first) in [(NAME, 10), (NEXT, 20)] {
        if name == NEXT {
            open(&repository).await.0.record_timeline_start(name, at(first)).await.unwrap();
        }
        for revision in [first, first + 5] {
            let mut base = BaseWriter::new(repository.clone(), name).unwrap();
            base.write(&cluster.snapshot(revision, revision)).await.unwrap();
            let id = base.finish(revision, at(revision)).await.unwrap().id;
            let part =
                File::open(directory.path().join(format!("{name}/snapshots/{id:08x}/000000.zst")));
            part.unwrap()
                .set_modified(UNIX_EPOCH + Duration::from_millis(at(revision) as u64))
                .unwrap();
        }
        let mut writer =
            Writer::new(repository.clone(), name, Revision::start_of(first + 1), at(first));
        for revision in first + 1..first + 10 {
            writer.add(cluster.events(revision), true, at(revision)).unwrap();
            writer.save().await.unwrap();
        }
    }
    (directory, repository)
}

async fn planned(repository: &Repository, hours: u32, days: u32) -> Vec<String> {
    prune_at(&open(repository).await.0, Retention { hours, days }, true, at(30))
        .await
        .unwrap()
        .objects
}

#[test]
fn incomplete_listing_never_causes_extra_pruning() {
    run(async {
        let (directory, repository) = ten_day_backup().await;
        let mut patterns =
            ["/bases/", "/base", "/changes/", "/notes/", "/snapshots/"].map(str::to_owned).to_vec();
        for timeline in open(&repository).await.0.timelines {
            // A note's name contains its base's name, so this pattern hides both.
            patterns.extend(timeline.bases.iter().map(ToString::to_string));
            patterns.extend(timeline.pieces.iter().map(ToString::to_string));
        }
        for (hours, days) in [(0, 0), (48, 30), (80, 0), (0, 6), (140, 0)] {
            let old = planned(&repository, hours, days).await;
            assert!(!old.is_empty());
            for hidden in &patterns {
                let directory = LocalFileSystem::new_with_prefix(directory.path()).unwrap();
                let truncating = Repository::new(
                    "hiding",
                    Arc::new(Hiding { directory, hidden: hidden.clone() }),
                );
                for name in planned(&truncating, hours, days).await {
                    assert!(
                        old.contains(&name),
                        "{hours} hours, {days} days, without {hidden}: {name}"
                    );
                }
            }
        }
    });
}

#[test]
fn abandoned_timeline_is_kept_although_listings_omit_its_note() {
    run(async {
        let (directory, repository) = ten_day_backup().await;
        let is_old = |name: &String| name.starts_with(&NAME.to_string());
        assert!(planned(&repository, 0, 0).await.iter().any(is_old));
        Note::Abandoned.store(&repository, NAME).await.unwrap();
        let directory = LocalFileSystem::new_with_prefix(directory.path()).unwrap();
        let hiding = Hiding { directory, hidden: "/notes/".to_owned() };
        assert!(
            !planned(&Repository::new("hiding", Arc::new(hiding)), 0, 0).await.iter().any(is_old)
        );
    });
}

#[test]
fn orphaned_snapshot_parts_are_pruned_when_incomplete_or_expired() {
    run(async {
        let (directory, repository) = ten_day_backup().await;
        let base = open(&repository).await.0.timelines[0].bases[0];
        let part = format!("{NAME}/snapshots/{:08x}/000000.zst", base.id);
        for kind in ["bases", "notes"] {
            remove_file(&objects(directory.path(), kind)[0]).unwrap();
        }
        assert!(!planned(&repository, 48, 30).await.contains(&part));
        assert!(planned(&repository, 48, 7).await.contains(&part));
        let file = File::create(directory.path().join(&part)).unwrap();
        for (revision, is_removed) in [(29, false), (27, true)] {
            file.set_modified(UNIX_EPOCH + Duration::from_millis(at(revision) as u64)).unwrap();
            assert_eq!(planned(&repository, 48, 30).await.contains(&part), is_removed);
        }
    });
}

#[test]
fn verify_distinguishes_concurrent_prune_from_data_loss() {
    run(async {
        let (directory, repository) = ten_day_backup().await;
        let (backup, _) = open(&repository).await;
        for (days, expected) in
            [(30, [Some(10), Some(19), Some(20), Some(29)]), (0, [None, None, None, Some(29)])]
        {
            prune_at(&open(&repository).await.0, Retention { hours: 0, days }, false, at(30))
                .await
                .unwrap();
            let mut revisions = Vec::new();
            for timeline in &backup.timelines {
                for base in &timeline.bases {
                    revisions.push(verify_base(&backup, timeline, *base).await.unwrap());
                }
                assert!(
                    !verify_timeline(&backup, timeline.name)
                        .await
                        .unwrap()
                        .1
                        .iter()
                        .any(Gap::is_loss)
                );
            }
            assert_eq!(revisions, expected);
        }
        let last = &backup.timelines[1];
        remove_file(directory.path().join(format!("{NEXT}/bases/{}", last.bases[1]))).unwrap();
        assert!(verify_base(&backup, last, last.bases[1]).await.is_err());
        assert!(verify(&backup, None, None).await.is_err());
    });
}

#[test]
fn snapshot_stored_despite_an_error_is_not_discarded() {
    for stores_last in [false, true] {
        let (directory, repository) = directory();
        let directory = LocalFileSystem::new_with_prefix(directory.path()).unwrap();
        let killed = Repository::new(
            "killed",
            Arc::new(Killed { directory, remaining_writes: 2.into(), stores_last }),
        );
        run(async {
            let mut base = BaseWriter::new(killed, NAME).unwrap();
            base.write(&Cluster::new(10).snapshot(10, 1)).await.unwrap();
            base.finish(10, time(10)).await.unwrap_err();
            base.discard().await.unwrap();
            let remaining_objects = repository.objects(&NAME.to_string()).await.unwrap();
            assert_eq!(remaining_objects.len(), if stores_last { 2 } else { 0 });
        });
    }
}

#[test]
fn listed_etag_matches_stored_etag() {
    let (_directory, repository) = directory();
    run(async {
        repository.put_plain("a/b", b"c").await.unwrap();
        assert_eq!(repository.has_changed(&repository.objects("a").await.unwrap()[0]), Some(false));
    });
}
