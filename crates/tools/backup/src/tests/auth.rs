//! Tests of what pieces record about authentication.

use etched_mvcc::Revision;

use super::cluster::Cluster;
use super::{NAME, directory, open, run, time, write_base};
use crate::merge::merge;
use crate::{KeyRange, Writer};

#[test]
fn merged_piece_protects_only_revisions_after_the_last_open_one() {
    let (_directory, repository) = directory();
    let cluster = Cluster::new(32);
    run(async {
        write_base(&repository, &cluster, 20, 10).await.unwrap();
        let mut writer = Writer::new(repository.clone(), NAME, Revision::start_of(21), time(20));
        for revision in 21..=32 {
            writer.add(cluster.events(revision), true, time(revision)).unwrap();
            match revision {
                22 | 30 => writer.record_auth(false, revision),
                24 => writer.record_auth(true, revision),
                _ => {}
            }
            if revision % 4 == 0 {
                writer.save().await.unwrap();
            }
        }
        merge(&repository, NAME, &open(&repository).await.1.pieces).await.unwrap();
        let (backup, timeline) = open(&repository).await;
        assert_eq!(timeline.pieces.len(), 1);
        let mut reader = backup.changes(&timeline, 21..=32, KeyRange::all()).unwrap();
        let protected = reader.next().await.unwrap().unwrap().protected;
        assert!(protected.iter().flat_map(|range| range.first..=range.last).eq(23..=28));
    });
}
