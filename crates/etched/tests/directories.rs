//! Runs the `etchedutl` binary on temporary directories.

#![allow(clippy::unwrap_used, reason = "helpers of tests are outside the lint's own exception")]

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// A snapshot from etcd 3.7.1. `HASH` is the HashKV that etcd reported for it at revision 14, compacted at 6.
const SNAPSHOT: &[u8] = include_bytes!("../../files/bolt/tests/fixtures/etcd-3.7.1.snapshot");
const HASH: &str = "1178598391, 14, 6\n";

fn run(directory: &Path, line: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etchedutl"));
    command.current_dir(directory).args(line.split_whitespace()).output().unwrap()
}

/// Runs a command that must succeed, and returns its stdout.
fn run_ok(directory: &Path, line: &str) -> String {
    let output = run(directory, line);
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command that must fail, and returns its error output.
fn run_err(directory: &Path, line: &str) -> String {
    let output = run(directory, line);
    assert_eq!(output.status.code(), Some(1), "{line}");
    let stderr = String::from_utf8(output.stderr).unwrap();
    stderr.lines().filter(|line| !line.starts_with("info\t")).map(str::to_owned).collect()
}

fn directory_with(name: &str, content: &[u8]) -> (tempfile::TempDir, PathBuf) {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join(name), content).unwrap();
    let path = directory.path().to_owned();
    (directory, path)
}

#[test]
fn restored_directory_has_the_same_hash_as_etcd() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    run_ok(&directory, "snapshot restore snapshot --data-dir data");
    assert_eq!(run_ok(&directory, "hashkv data/member/snap/db"), HASH);
    assert_eq!(run_ok(&directory, "defrag --data-dir data"), "");
    assert_eq!(run_ok(&directory, "hashkv data/member/snap/db --rev 14"), HASH);
    assert_eq!(
        run_err(&directory, "hashkv data/member/snap/db --rev 15"),
        "Error: mvcc: required revision is a future revision"
    );
    assert_eq!(
        run_err(&directory, "snapshot restore snapshot --data-dir data"),
        "Error: data-dir \"data\" not empty or could not be read"
    );
}

#[test]
fn snapshots_of_older_etcd_releases_restore_with_the_same_hash() {
    let snapshot_3_5 = include_bytes!("../../files/bolt/tests/fixtures/etcd-3.5.35.snapshot");
    let snapshot_3_6 = include_bytes!("../../files/bolt/tests/fixtures/etcd-3.6.16.snapshot");
    for (snapshot, hash) in
        [(&snapshot_3_5[..], "1518002149, 10, 5\n"), (snapshot_3_6, "264231349, 10, 5\n")]
    {
        let (_temp_dir, directory) = directory_with("snapshot", snapshot);
        run_ok(&directory, "snapshot restore snapshot --data-dir data");
        assert_eq!(run_ok(&directory, "hashkv data/member/snap/db"), hash);
    }
}

#[test]
fn restore_rejects_an_empty_file() {
    let (_temp_dir, directory) = directory_with("empty", b"");
    for extra_flags in ["", " --skip-hash-check"] {
        let line = format!("snapshot restore empty --data-dir data{extra_flags}");
        assert_eq!(
            run_err(&directory, &line),
            "Error: empty is not a snapshot: its size is 0 bytes"
        );
        assert!(!directory.join("data").exists());
    }
}

#[test]
fn restore_replaces_the_leftovers_of_a_killed_restore() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    let leftover = directory.join("data").join("member.restore").join("snap");
    std::fs::create_dir_all(&leftover).unwrap();
    std::fs::write(leftover.join("db"), "half").unwrap();
    run_ok(&directory, "snapshot restore snapshot --data-dir data");
    assert_eq!(run_ok(&directory, "hashkv data/member/snap/db"), HASH);
    assert!(!directory.join("data").join("member.restore").exists());
}

#[test]
fn restore_is_rejected_while_another_is_in_progress() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    let partial = directory.join("data").join("member.restore").join("snap").join("db");
    std::fs::create_dir_all(partial.parent().unwrap()).unwrap();
    std::fs::write(&partial, "half").unwrap();
    let locked = std::fs::File::open(directory.join("data")).unwrap();
    locked.lock().unwrap();
    let line = "snapshot restore snapshot --data-dir data";
    assert_eq!(run_err(&directory, line), "Error: another restore into data is in progress");
    assert_eq!(std::fs::read_to_string(&partial).unwrap(), "half");
    drop(locked);
    run_ok(&directory, line);
    assert_eq!(run_ok(&directory, "hashkv data/member/snap/db"), HASH);
}

#[test]
fn exactly_one_of_concurrent_restores_succeeds() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    let restores: Vec<_> = (0..4)
        .map(|_| {
            let mut command = Command::new(env!("CARGO_BIN_EXE_etchedutl"));
            let line = "snapshot restore snapshot --data-dir data --wal-dir log/";
            command.current_dir(&directory).args(line.split_whitespace()).spawn().unwrap()
        })
        .collect();
    let succeeded = restores.into_iter().map(|mut restore| restore.wait().unwrap().success());
    assert_eq!(succeeded.filter(|succeeded| *succeeded).count(), 1);
    assert_eq!(run_ok(&directory, "hashkv data/member/snap/db"), HASH);
    assert_eq!(std::fs::read_dir(directory.join("data")).unwrap().count(), 1);
    assert_eq!(std::fs::read_dir(directory.join("log")).unwrap().count(), 1);
}

#[test]
fn restore_accepts_the_default_wal_dir_and_rejects_overlapping_ones() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    std::fs::create_dir(directory.join("real")).unwrap();
    std::os::unix::fs::symlink("real", directory.join("link")).unwrap();
    for (data, log) in [
        ("data", "data/member/wal"),
        ("data", "./data//member/wal/"),
        ("data", "data/../data/member/wal/."),
        ("link/data", "real/data/member/wal"),
    ] {
        run_ok(&directory, &format!("snapshot restore snapshot --data-dir {data} --wal-dir {log}"));
        assert_eq!(run_ok(&directory, &format!("hashkv {data}/member/snap/db")), HASH, "{log}");
        assert!(directory.join(data).join("member").join("wal").is_dir(), "{log}");
        std::fs::remove_dir_all(directory.join(data)).unwrap();
    }
    for log in ["a/b/member", "a/b/member/snap", "a/b/member.restore/wal", "a/b", "a/b/"] {
        let line = format!("snapshot restore snapshot --data-dir a/b --wal-dir {log}");
        let error = run_err(&directory, &line);
        assert!(
            error.starts_with(&format!("Error: the WAL directory cannot be {log}: ")),
            "{error}"
        );
        assert!(!directory.join("a").exists(), "{log}");
    }
}

#[test]
fn failed_restore_leaves_no_files_and_can_be_retried() {
    let mut damaged = SNAPSHOT.to_vec();
    let offset = damaged.windows(9).position(|bytes| bytes == [b'z'; 9]).unwrap();
    // Corrupt the page number in the first page of the leaf that holds the keys.
    let page = (0..=offset / 4096).rev().find(|page| damaged[page * 4096 + 8] == 2).unwrap();
    damaged[page * 4096] ^= 0x40;
    let (_temp_dir, directory) = directory_with("damaged", &damaged);
    let line = "snapshot restore damaged --data-dir data --wal-dir log";
    assert!(run_err(&directory, line).starts_with("Error: expected sha256 ["));
    let error = run_err(&directory, &format!("{line} --skip-hash-check"));
    assert!(error.starts_with("Error: page ") && error.lines().count() == 1, "{error}");
    assert_eq!(std::fs::read_dir(directory.join("data")).unwrap().count(), 0);
    assert!(!directory.join("log").exists());
    std::fs::write(directory.join("snapshot"), SNAPSHOT).unwrap();
    std::fs::write(directory.join("file"), "").unwrap();
    run_err(&directory, "snapshot restore snapshot --data-dir data --wal-dir file/log");
    assert_eq!(std::fs::read_dir(directory.join("data")).unwrap().count(), 0);
    run_ok(&directory, "snapshot restore snapshot --data-dir data --wal-dir log");
    assert_eq!(run_ok(&directory, "hashkv data/member/snap/db"), HASH);
}

#[test]
fn restore_rejects_a_snapshot_with_a_hash_mismatch() {
    let mut damaged = SNAPSHOT.to_vec();
    let offset = damaged.windows(9).position(|bytes| bytes == [b'z'; 9]).unwrap();
    damaged[offset] = b'y';
    let (_temp_dir, directory) = directory_with("damaged", &damaged);
    let line = "snapshot restore damaged --data-dir data --wal-dir log";
    assert!(run_err(&directory, line).starts_with("Error: expected sha256 ["));
    assert_eq!(std::fs::read_dir(directory.join("data")).unwrap().count(), 0);
    assert!(!directory.join("log").exists());
    run_ok(&directory, &format!("{line} --skip-hash-check"));
}

/// Runs a command on a pseudo-terminal and returns its output, or `None` if util-linux's `script` is unavailable.
fn on_terminal(directory: &Path, line: &str) -> Option<String> {
    let tool = env!("CARGO_BIN_EXE_etchedutl");
    let mut command = Command::new("script");
    command.current_dir(directory).args(["-qfec", &format!("{tool} {line}"), "/dev/null"]);
    let output = command.stdin(std::process::Stdio::null()).output().ok()?;
    assert!(output.status.success(), "{line}: {output:?}");
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
fn progress_bar_is_shown_only_on_a_terminal() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    let restored = run(&directory, "snapshot restore snapshot --data-dir data");
    assert!(restored.status.success());
    for line in [
        "snapshot restore snapshot --data-dir again",
        "hashkv data/member/snap/db",
        "defrag --data-dir data",
        "migrate --to etcd --data-dir data --out-dir etcd",
        "migrate --check --data-dir etcd",
    ] {
        let Some(screen) = on_terminal(&directory, line) else {
            // Write to stdout directly, because the test harness captures the output of `println!`.
            let report = b"\n--- SKIP: progress_bar_is_shown_only_on_a_terminal: [needs script]\n";
            std::io::stdout().write_all(report).unwrap();
            break;
        };
        assert!(screen.contains("100 %, "), "{line}: {screen}");
    }
    for output in [
        restored,
        run(&directory, "hashkv data/member/snap/db"),
        run(&directory, "defrag --data-dir data"),
        run(&directory, "migrate --to etcd --data-dir data --out-dir out"),
        run(&directory, "migrate --check --data-dir out"),
    ] {
        assert!(!String::from_utf8_lossy(&output.stderr).contains('%'));
    }
}

#[test]
fn missing_store_is_reported_and_hashkv_accepts_a_snapshot() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    assert_eq!(
        run_err(&directory, "hashkv missing"),
        "Error: stat missing: no such file or directory"
    );
    assert_eq!(run_ok(&directory, "hashkv snapshot"), HASH);
    assert_eq!(
        run_err(&directory, "defrag --data-dir none"),
        "Error: Failed to defragment etcd data[none] (stat none/member/snap/db: no such file or \
         directory)"
    );
}

#[test]
fn migrate_to_etcd_preserves_the_hash_and_the_source() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    run_ok(&directory, "snapshot restore snapshot --data-dir data");
    let store = directory.join("data/member/snap/db");
    let before = std::fs::read(&store).unwrap();
    std::fs::create_dir_all(directory.join("out/member.restore/snap")).unwrap();
    let line = "migrate --to etcd --data-dir data --out-dir out";
    assert!(run_ok(&directory, line).starts_with("wrote a data directory for etcd: out\nmember "));
    assert!(before == std::fs::read(&store).unwrap(), "the source was changed");
    assert_eq!(std::fs::read_dir(directory.join("out")).unwrap().count(), 1);
    let report = run_ok(&directory, "migrate --check --data-dir out");
    assert!(
        report.starts_with("a data directory of etcd, storage version 3.7\nmember "),
        "{report}"
    );
    assert!(report.contains("; the conversion will take about 0.1 s and "), "{report}");
    let restore = "snapshot restore out/member/snap/db --skip-hash-check --data-dir again";
    run_ok(&directory, restore);
    assert_eq!(run_ok(&directory, "hashkv again/member/snap/db"), HASH);
    assert_eq!(
        run_err(&directory, line),
        "Error: cannot migrate data to etcd: out-dir out is not empty"
    );
}

#[test]
fn migrate_rejects_nested_data_dir_and_out_dir() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    run_ok(&directory, "snapshot restore snapshot --data-dir out/member.restore");
    let store = directory.join("out/member.restore/member/snap/db");
    for (data, out) in
        [("out/member.restore", "out"), ("out/member.restore", "out/member.restore/x")]
    {
        let line = format!("migrate --to etcd --data-dir {data} --out-dir {out}");
        let expected = format!(
            "Error: cannot migrate {data} to etcd: {data} and out-dir {out} must not contain each other"
        );
        assert_eq!(run_err(&directory, &line), expected);
        assert!(store.exists(), "the source was removed");
    }
}

#[test]
fn failed_migration_prints_one_line_and_leaves_no_output() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    run_ok(&directory, "snapshot restore snapshot --data-dir data");
    run_ok(&directory, "migrate --to etcd --data-dir data --out-dir etcd");
    let error = run_err(&directory, "migrate --to etcd --data-dir etcd --out-dir out");
    assert!(error.contains("etcd already is a data directory of etcd;"), "{error}");
    assert_eq!(
        run_ok(&directory, "migrate --to etcd --data-dir etcd --in-place").trim_end(),
        "etcd already is a data directory of etcd; nothing has changed"
    );
    std::fs::rename(directory.join("data/member/wal"), directory.join("wal")).unwrap();
    let line = "migrate --to etcd --data-dir data --out-dir out";
    let no_log =
        "Error: cannot migrate data to etcd: the write-ahead log in data/member/wal is missing";
    assert_eq!(run_err(&directory, line), no_log);
    assert!(!directory.join("out").exists());
    run_ok(&directory, &format!("{line} --wal-dir wal"));
}

#[test]
fn store_of_a_killed_server_cannot_be_restored_even_after_defrag() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    run_ok(&directory, "snapshot restore snapshot --data-dir data");
    let restore = "snapshot restore data/member/snap/db --skip-hash-check --data-dir";
    run_ok(&directory, "defrag --data-dir data");
    run_ok(&directory, &format!("{restore} closed"));
    let store = directory.join("data/member/snap/db");
    let mut bytes = std::fs::read(&store).unwrap();
    // redb sets this bit while the file is open.
    bytes[9] |= 2;
    std::fs::write(&store, bytes).unwrap();
    run_ok(&directory, "defrag --data-dir data");
    let error = run_err(&directory, &format!("{restore} killed"));
    assert!(error.contains("after it was killed"), "{error}");
    assert_eq!(run_ok(&directory, "hashkv data/member/snap/db"), HASH);
}

#[test]
fn migrate_rejects_a_member_with_a_fault_marker_until_recovered() {
    for marker in ["member/outvoted", "member/damage", "member/wal/lost-entries"] {
        let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
        run_ok(&directory, "snapshot restore snapshot --data-dir data");
        std::fs::write(directory.join("data").join(marker), "").unwrap();
        for target in ["--out-dir out", "--in-place"] {
            let error = run_err(&directory, &format!("migrate --to etcd --data-dir data {target}"));
            assert!(error.contains(marker) && error.contains("etchedutl recover"), "{error}");
        }
        run_ok(&directory, "recover data --apply --data-dir saved");
        run_ok(&directory, "migrate --to etcd --data-dir saved --out-dir out");
    }
}

#[test]
fn migrate_compares_the_database_size_with_the_configured_quota() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    run_ok(&directory, "snapshot restore snapshot --data-dir data");
    std::fs::write(directory.join("small"), "ETCD_QUOTA_BACKEND_BYTES=4096").unwrap();
    std::fs::write(directory.join("unlimited"), "ETCD_QUOTA_BACKEND_BYTES=-1").unwrap();
    let migrate = |extra_flags: &str| {
        run_ok(&directory, &format!("migrate --to etcd --data-dir data {extra_flags}"))
    };
    assert!(migrate("--out-dir a").contains("if you set --quota-backend-bytes"));
    assert!(!migrate("--out-dir b --settings unlimited").contains("--quota-backend-bytes"));
    for extra_flags in ["--out-dir c --settings small", "--in-place --settings small"] {
        assert!(
            migrate(extra_flags).contains("start etcd with --quota-backend-bytes"),
            "{extra_flags}"
        );
    }
}

#[test]
fn recover_takes_fault_markers_into_account() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    for name in ["one", "two"] {
        run_ok(&directory, &format!("snapshot restore snapshot --data-dir {name}"));
    }
    assert!(run_ok(&directory, "recover one two").contains("most advanced: one"));
    std::fs::write(directory.join("one/member/outvoted"), "").unwrap();
    assert!(run_ok(&directory, "recover one two").contains("most advanced: two"));
    std::fs::write(directory.join("two/member/wal/lost-entries"), "").unwrap();
    assert!(run_ok(&directory, "recover two").contains("the end of its log is lost"));
}

#[test]
fn migrate_accepts_an_intact_store_after_a_transient_read_failure() {
    let (_temp_dir, directory) = directory_with("snapshot", SNAPSHOT);
    run_ok(&directory, "snapshot restore snapshot --data-dir data");
    let marker = directory.join("data/member/damage");
    let command = "migrate --to etcd --data-dir data --out-dir out";
    std::fs::write(&marker, r#"{"kind":"divergence","reason":"other data"}"#).unwrap();
    assert!(run_err(&directory, command).contains("member/damage"));
    std::fs::write(&marker, r#"{"kind":"store","reason":"a failed read"}"#).unwrap();
    run_ok(&directory, command);
}
