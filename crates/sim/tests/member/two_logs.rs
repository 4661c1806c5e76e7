//! Tests a member that has two WALs: one in the data directory, and one in the directory specified by `--wal-dir`.

use std::path::Path;

use etched_apply::raft_request::RequestKind;
use etched_member::testing::{propose, with_member};
use etched_proto::etcdserverpb as pb;
use etched_sim::{Loss, SimDisk};
use etched_wal::disk::Disk;

use crate::start_with_log;

const INSIDE: &str = "/data/member/wal";
const GIVEN: &str = "/logs/wal";
const OLD: &str = "/old";

/// Puts `puts` keys into a member whose WAL is in `wal_dir` or the default directory. Returns the last revision.
fn live(disk: &SimDisk, wal_dir: Option<&str>, puts: i64) -> Result<i64, String> {
    let revision = with_member(start_with_log(disk, wal_dir)?, async |member, _| {
        for number in 0..puts {
            let key = format!("key{number}").into();
            let put = pb::PutRequest { key, ..Default::default() };
            propose(&member, RequestKind::Put, &put).await.expect("a working disk");
        }
        member.reader.current_revision()
    });
    disk.restart(Loss::Process);
    Ok(revision)
}

/// Copies a directory that has no subdirectories.
pub(super) fn copy(disk: &SimDisk, from: &Path, to: &Path) {
    disk.create_dir(to).expect("a working disk");
    for name in disk.list(from).expect("a folder") {
        let bytes = disk.read(&from.join(&name)).expect("there");
        disk.put(&to.join(name), &bytes).expect("a working disk");
    }
}

#[test]
fn wal_can_be_moved_and_a_stale_copy_is_ignored() {
    let disk = SimDisk::new();
    let copy = |from: &str, to: &str| copy(&disk, Path::new(from), Path::new(to));
    let remove = |dir: &str| disk.remove_dir(Path::new(dir)).expect("a working disk");
    assert_eq!(live(&disk, None, 3), Ok(4));
    copy(INSIDE, GIVEN);
    let error = live(&disk, Some(GIVEN), 0).expect_err("either could be the store's");
    assert!(error.contains("otherwise remove the first") && !error.contains('\n'), "{error}");
    copy(INSIDE, OLD);
    remove(INSIDE);
    assert_eq!(live(&disk, Some(GIVEN), 3), Ok(7));
    disk.create_dir(Path::new(INSIDE)).expect("a working disk");
    assert_eq!(live(&disk, Some(GIVEN), 0), Ok(7), "beside an empty folder");
    copy(OLD, INSIDE);
    assert_eq!(live(&disk, Some(GIVEN), 3), Ok(10), "beside what the store has left behind");
    remove(INSIDE);
    copy(GIVEN, INSIDE);
    assert_eq!(live(&disk, None, 3), Ok(13), "and back");
}
