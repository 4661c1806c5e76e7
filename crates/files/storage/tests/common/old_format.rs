//! Writes files of store format 3, as release 0.1.4 did. `compat-tests/ctl/testdata` has files from the release itself.

use std::cmp::Ordering;
use std::path::Path;

use etched_mvcc::Revision;
use redb::{TableDefinition, TableHandle, TypeName};

use super::Model;

const PART_BYTES: usize = 4070;

#[derive(Debug)]
pub struct RevisionKey;

impl redb::Value for RevisionKey {
    type SelfType<'a> = [u8; 16];
    type AsBytes<'a> = [u8; 16];

    fn fixed_width() -> Option<usize> {
        Some(16)
    }

    fn from_bytes<'a>(data: &'a [u8]) -> [u8; 16]
    where
        Self: 'a,
    {
        data.try_into().expect("the key has a fixed width")
    }

    fn as_bytes<'a, 'b: 'a>(key: &'a [u8; 16]) -> [u8; 16] {
        *key
    }

    fn type_name() -> TypeName {
        TypeName::new("etched::Revision")
    }
}

impl redb::Key for RevisionKey {
    fn compare(left: &[u8], right: &[u8]) -> Ordering {
        left.cmp(right)
    }
}

pub const PARTS: TableDefinition<'static, &[u8; 18], &[u8]> = TableDefinition::new("key_parts");

/// Changes a closed file with redb alone.
pub fn edit(path: &Path, change: impl FnOnce(&redb::WriteTransaction) -> Result<(), redb::Error>) {
    let db = redb::Database::open(path).expect("the file is not in use");
    let write_txn = db.begin_write().expect("the file is writable");
    change(&write_txn).expect("the tables have these types");
    write_txn.commit().expect("the disk has space");
}

pub fn set_format_version(path: &Path, format: u32) {
    let version = format.to_le_bytes();
    let covered = [b"etched".as_slice(), &6_u64.to_le_bytes(), b"format", &version].concat();
    let value = [crc32c::crc32c(&covered).to_le_bytes(), version].concat();
    edit(path, |write_txn| {
        let internal = TableDefinition::<&[u8], &[u8]>::new("etched");
        write_txn.open_table(internal)?.insert(b"format".as_slice(), value.as_slice())?;
        Ok(())
    });
}

/// Returns a closed file of the current format, which holds `model`, in format 3.
pub fn downgraded(file: &[u8], model: &Model) -> Vec<u8> {
    let path = tempfile::NamedTempFile::new().expect("the temporary directory is writable");
    std::fs::write(&path, file).expect("the disk has space");
    edit(path.path(), |write_txn| {
        let is_new = |name: &str| ["spans", "span_entries", "blocks"].contains(&name);
        for table in write_txn.list_tables()?.filter(|table| is_new(table.name())) {
            write_txn.delete_table(table)?;
        }
        let internal = TableDefinition::<&[u8], &[u8]>::new("etched");
        write_txn.open_table(internal)?.remove(b"spans".as_slice())?;
        let mut records =
            write_txn.open_table(TableDefinition::<RevisionKey, &[u8]>::new("key"))?;
        let mut parts = write_txn.open_table(PARTS)?;
        for (Revision { main, sub }, record) in &model.records {
            let key = (u128::from(main.unsigned_abs()) << 64 | *sub as u128).to_be_bytes();
            let checked = |value: &[u8]| {
                [&crc32c::crc32c(&[&key, value].concat()).to_le_bytes(), value].concat()
            };
            let mut row = checked(&[&[u8::from(record.tombstone)], &*record.bytes].concat());
            let (whole, rest) = row.as_chunks::<PART_BYTES>();
            for (number, part) in (0_u16..).zip(whole) {
                let key = [key.as_slice(), &number.to_be_bytes()].concat();
                parts.insert(key.as_array().expect("18 bytes"), part.as_slice())?;
            }
            if !whole.is_empty() {
                row = checked(&[&[4][..], &(whole.len() as u16).to_le_bytes(), rest].concat());
            }
            records.insert(key, row.as_slice())?;
        }
        Ok(())
    });
    set_format_version(path.path(), 3);
    std::fs::read(&path).expect("the file exists")
}
