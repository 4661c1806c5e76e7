//! What the operator is told when the file cannot be used.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::panic;

use super::disk::filled;
use crate::guard::ErrorGuard;
use crate::{Error, describe_panic};

#[test]
fn describe_panic_covers_only_panics_inside_guard() {
    thread_local! {
        static LINES: RefCell<Vec<Option<String>>> = const { RefCell::new(Vec::new()) };
    }
    // The panic hook is process-wide, so panics from other tests are forwarded to the previous hook.
    let before = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        LINES.with_borrow_mut(|lines| lines.push(describe_panic(panic)));
        before(panic);
    }));
    ErrorGuard::new("db").run::<()>(|| panic!("inside")).unwrap_err();
    panic::catch_unwind(|| panic!("outside")).unwrap_err();
    let line = "database file db is damaged: redb gave up: inside".to_owned();
    assert_eq!(LINES.take(), [Some(line), None]);
}

#[test]
fn open_error_identifies_empty_bbolt_and_unknown_files() {
    let bbolt = [&[0; 16][..], &[0xED, 0xDA, 0x0C, 0xED]].concat();
    let disk = filled(1, 1).0;
    for (bytes, what) in [(vec![], "it is empty"), (bbolt, "bbolt"), (vec![1; 20], "unknown")] {
        disk.file().get().bytes = bytes;
        let error = disk.open().unwrap_err().to_string();
        assert!(error.contains(what), "{error}");
    }
}

#[test]
fn redb_upgrade_required_and_previous_io_errors_do_not_count_as_damage() {
    let guard = ErrorGuard::new("db");
    assert!(matches!(guard.redb("open", redb::Error::UpgradeRequired(2)), Error::Foreign { .. }));
    assert!(matches!(guard.redb("read", redb::Error::PreviousIo), Error::Stopped { .. }));
    assert!(guard.damage.get().is_none());
    assert!(guard.io("read", ErrorKind::UnexpectedEof.into()).is_damage());
}
