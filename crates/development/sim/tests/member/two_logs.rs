//! Tests a member that has two WALs: one in the data directory, and one in the directory specified by `--wal-dir`.

use std::path::Path;

use etched_apply::raft_request::RequestKind;
use etched_member::testing::{propose, with_member};
use etched_proto::etcdserverpb as pb;
use etched_sim::{Loss, SimDisk};
use etched_wal::disk::Disk;

use crate::start_with_log;

const DEFAULT_WAL: &str = "/data/member/wal";
const EXTERNAL_WAL: &str = "/logs/wal";
const STALE_WAL: &str = "/old";

/// Puts `puts` keys into a member whose WAL is in `wal_dir` or the default directory. Returns the last revision.
fn run_member(disk: &SimDisk, wal_dir: Option<&str>, puts: i64) -> Result<i64, String> {
    let revision = with_member(start_with_log(disk, wal_dir)?, async |member, _| {
        for number in 0..puts {
            let key = format!("key{number}").into();
            let put = pb::PutRequest { key, ..Default::default() };
            propose(&member, RequestKind::Put, &put).await.expect("the disk has no fault");
        }
        member.reader.current_revision()
    });
    disk.restart(Loss::Process);
    Ok(revision)
}

/// Copies a directory that has no subdirectories.
pub(super) fn copy(disk: &SimDisk, from: &Path, to: &Path) {
    disk.create_dir(to).expect("the disk has no fault");
    for name in disk.list(from).expect("the directory exists") {
        let bytes = disk.read(&from.join(&name)).expect("the file exists");
        disk.put(&to.join(name), &bytes).expect("the disk has no fault");
    }
}

#[test]
fn wal_can_be_moved_and_a_stale_copy_is_ignored() {
    let disk = SimDisk::new();
    let copy = |from: &str, to: &str| copy(&disk, Path::new(from), Path::new(to));
    let remove = |dir: &str| disk.remove_dir(Path::new(dir)).expect("the disk has no fault");
    assert_eq!(run_member(&disk, None, 3), Ok(4));
    copy(DEFAULT_WAL, EXTERNAL_WAL);
    let error = run_member(&disk, Some(EXTERNAL_WAL), 0).expect_err("startup fails with two WALs");
    assert!(error.contains("otherwise remove the first") && !error.contains('\n'), "{error}");
    copy(DEFAULT_WAL, STALE_WAL);
    remove(DEFAULT_WAL);
    assert_eq!(run_member(&disk, Some(EXTERNAL_WAL), 3), Ok(7));
    disk.create_dir(Path::new(DEFAULT_WAL)).expect("the disk has no fault");
    assert_eq!(
        run_member(&disk, Some(EXTERNAL_WAL), 0),
        Ok(7),
        "an empty default WAL directory is ignored"
    );
    copy(STALE_WAL, DEFAULT_WAL);
    assert_eq!(run_member(&disk, Some(EXTERNAL_WAL), 3), Ok(10), "a stale WAL copy is ignored");
    remove(DEFAULT_WAL);
    copy(EXTERNAL_WAL, DEFAULT_WAL);
    assert_eq!(run_member(&disk, None, 3), Ok(13), "the WAL can be moved back");
}
